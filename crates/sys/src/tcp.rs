//! The TCP MD5 signature option (RFC 2385).

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;

use crate::sockopt;

/// The longest key that the kernel accepts.
pub const MAX_MD5_KEY_BYTES: usize = 80;

/// `struct tcp_md5sig` of `linux/tcp.h`, with its `sockaddr_storage` as a family and bytes.
#[repr(C)]
struct Md5Key {
    family: u16,
    address: [u8; 126],
    flags: u8,
    prefix_length: u8,
    key_length: u16,
    interface: i32,
    key: [u8; MAX_MD5_KEY_BYTES],
}

const _: () = assert!(size_of::<Md5Key>() == 216);

/// Makes a socket sign its segments to `peer`, and drop unsigned ones from it. Call this before connecting.
///
/// # Errors
/// [`io::ErrorKind::Unsupported`] if the kernel lacks `CONFIG_TCP_MD5SIG` or is in FIPS mode, and
/// [`io::ErrorKind::InvalidInput`] for an empty or overlong key.
pub fn set_md5_key(socket: impl AsFd, peer: IpAddr, key: &[u8]) -> io::Result<()> {
    // The kernel takes an empty key as a request to delete the key.
    if !(1..=MAX_MD5_KEY_BYTES).contains(&key.len()) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let (mut address, mut padded) = ([0; 126], [0; MAX_MD5_KEY_BYTES]);
    padded[..key.len()].copy_from_slice(key);
    // The address follows the port, and in IPv6 the flow label.
    match peer {
        IpAddr::V4(peer) => address[2..6].copy_from_slice(&peer.octets()),
        IpAddr::V6(peer) => address[6..22].copy_from_slice(&peer.octets()),
    }
    let family = if peer.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 } as u16;
    let option =
        Md5Key { family, address, flags: 0, prefix_length: 0, key_length: key.len() as u16, interface: 0, key: padded };
    sockopt::set(socket, libc::IPPROTO_TCP, libc::TCP_MD5SIG, &option).map_err(|error| match error.raw_os_error() {
        Some(libc::ENOPROTOOPT | libc::EOPNOTSUPP) => io::ErrorKind::Unsupported.into(),
        _ => error,
    })
}
