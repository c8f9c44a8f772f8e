//! Reports readiness and the main PID to the service manager (sd_notify(3)).

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::{env, ffi::OsStr, process};

/// Reports this process as ready, if there is a service manager. A failure is only logged.
pub fn notify_service_manager() {
    set_main_pid(process::id());
}

/// A service manager may accept messages only from the main process, so that process must name its successor.
pub(super) fn set_main_pid(process: u32) {
    let Some(name) = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    if let Err(error) = send_main_pid(&name, process) {
        tracing::warn!(%error, socket = ?name, "failed to notify the service manager");
    }
}

fn send_main_pid(name: &OsStr, process: u32) -> io::Result<()> {
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let state = format!("MAINPID={process}\nREADY=1\n");
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_pid_is_sent_to_path_and_abstract_sockets() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("notify");
        let name = format!("meshwork-notify-{}", process::id());
        let hidden = SocketAddr::from_abstract_name(&name).expect("a name");
        let managers = [UnixDatagram::bind(&path), UnixDatagram::bind_addr(&hidden)];
        for (manager, name) in managers.into_iter().zip([path.into_os_string(), format!("@{name}").into()]) {
            send_main_pid(&name, 4711).expect("sent");
            let mut received = [0; 64];
            let length = manager.expect("bound").recv(&mut received).expect("received");
            assert_eq!(received[..length], *b"MAINPID=4711\nREADY=1\n");
        }
    }
}
