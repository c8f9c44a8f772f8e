//! Socket options shared by the UDP, packet and netlink sockets.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use rustix::net::sockopt;

/// Sets the receive buffer size. Without `CAP_NET_ADMIN` it is capped at `net.core.rmem_max`.
pub(crate) fn set_receive_buffer(socket: impl AsFd, bytes: usize) -> io::Result<()> {
    let forced = sockopt::set_socket_recv_buffer_size_force(&socket, bytes);
    Ok(forced.or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, bytes))?)
}

/// Sets the send buffer size, which the kernel doubles. Without `CAP_NET_ADMIN` it is capped at `net.core.wmem_max`.
pub(crate) fn set_send_buffer(socket: impl AsFd, bytes: usize) -> io::Result<()> {
    let forced = sockopt::set_socket_send_buffer_size_force(&socket, bytes);
    Ok(forced.or_else(|_| sockopt::set_socket_send_buffer_size(&socket, bytes))?)
}

/// The number of messages that the kernel has discarded because the receive buffer was full.
pub(crate) fn dropped_messages(socket: impl AsFd) -> io::Result<u32> {
    const DROPS: usize = libc::SK_MEMINFO_DROPS as usize;
    let (fd, mut info) = (socket.as_fd().as_raw_fd(), [0_u32; DROPS + 1]);
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: `info` is writable for `length` bytes during the call, and the kernel writes no more than that.
    let result =
        unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_MEMINFO, info.as_mut_ptr().cast(), &raw mut length) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(info[DROPS]) }
}

/// Enables a boolean option that neither rustix nor socket2 wraps.
pub(crate) fn enable(socket: impl AsFd, level: libc::c_int, option: libc::c_int) -> io::Result<()> {
    set::<libc::c_int>(socket, level, option, &1)
}

/// Sets an option that takes a classic BPF program.
pub(crate) fn attach_program(socket: impl AsFd, option: libc::c_int, program: &[libc::sock_filter]) -> io::Result<()> {
    let len = program.len().try_into().map_err(|_| io::ErrorKind::InvalidInput)?;
    set(socket, libc::SOL_SOCKET, option, &libc::sock_fprog { len, filter: program.as_ptr().cast_mut() })
}

pub(crate) fn set<T>(socket: impl AsFd, level: libc::c_int, option: libc::c_int, value: &T) -> io::Result<()> {
    let fd = socket.as_fd().as_raw_fd();
    // SAFETY: the value is readable for the given length during the call, and the kernel only copies from it.
    let result = unsafe { libc::setsockopt(fd, level, option, std::ptr::from_ref(value).cast(), size_of::<T>() as _) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
