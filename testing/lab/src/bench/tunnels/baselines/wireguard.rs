//! Userspace WireGuard. wireguard-go and boringtun share the same configuration protocol.

use std::ffi::OsString;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::bench::tunnels::baselines::install::{Client, Package};
use crate::error::{Error, Result};
use crate::host::Host;
use crate::net::namespace::Running;
use crate::wait::{Progress, eventually};

/// wireguard-go with its defaults, which include segmentation offload.
pub(super) const PACKAGE: Package = Package {
    name: "wireguard-go",
    version: "v0.0.0-20260522210424-ecfc5a8d5446",
    client: Client::Go(&["golang.zx2c4.com/wireguard"]),
    program: "wireguard",
};

/// Tailscale's fork, also with its defaults.
pub(super) const TAILSCALE_PACKAGE: Package = Package {
    name: "tailscale-wireguard-go",
    version: "v0.0.0-20261204003109-5d2f71d36889",
    client: Client::Go(&["github.com/tailscale/wireguard-go"]),
    program: "wireguard-go",
};

/// wireguard-go's default: 1,500 minus the IPv6, UDP and WireGuard headers.
pub(super) const MTU: &str = "1420";
/// The hard-coded directory of the configuration sockets.
const SOCKETS: &str = "/var/run/wireguard";
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The hosts' (private, public) keys: the public test vectors from RFC 7748, section 6.1.
const KEYS: [(&str, &str); 2] = [
    (
        "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ),
    (
        "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ),
];

/// Settings that differ between the implementations.
#[derive(Debug, Clone, Copy)]
pub(super) struct Kind {
    /// Device name prefix.
    pub(super) device: &'static str,
    pub(super) port: u16,
    pub(super) flags: &'static [&'static str],
}

pub(super) const KIND: Kind = Kind { device: "plainwg", port: 51820, flags: &["-f"] };
pub(super) const TAILSCALE_KIND: Kind = Kind { device: "plaints", port: 51822, ..KIND };

/// A running instance with one peer.
#[derive(Debug)]
pub(super) struct WireGuard {
    _program: Running,
    device: String,
    peer: &'static str,
    port: u16,
}

impl WireGuard {
    /// Starts an instance on `host`, with `other` as its peer and `networks` as the allowed IPs.
    pub(super) fn start(
        program: &Path,
        kind: Kind,
        (host, other): (&Host, &Host),
        networks: &[String; 2],
    ) -> Result<Self> {
        let device = format!("{}{}", kind.device, host.number());
        let log = host.directory().join(format!("{device}.log"));
        let flags = kind.flags.iter().map(OsString::from);
        let line = std::iter::once(program.into()).chain(flags).chain([OsString::from(&device)]);
        let ((private, _), (_, peer)) = (keys(host), keys(other));
        let wireguard = Self { _program: host.namespace().spawn(line, &log)?, device, peer, port: kind.port };
        let port = kind.port;
        let endpoint = SocketAddr::new(other.number().address4().into(), port);
        let allowed = networks.each_ref().map(|network| format!("allowed_ip={network}\n")).concat();
        wireguard.set(&format!(
            "private_key={private}\nlisten_port={port}\nreplace_peers=true\npublic_key={peer}\n\
             endpoint={endpoint}\nreplace_allowed_ips=true\n{allowed}"
        ))?;
        Ok(wireguard)
    }

    pub(super) fn device(&self) -> &str {
        &self.device
    }

    /// Changes the peer's endpoint.
    pub(super) fn point_to(&self, peer: IpAddr) -> Result<()> {
        let endpoint = SocketAddr::new(peer, self.port);
        self.set(&format!("public_key={}\nupdate_only=true\nendpoint={endpoint}\n", self.peer))
    }

    /// Returns whether the peer's endpoint is IPv6.
    pub(super) fn is_over_ipv6(&self) -> Result<bool> {
        let state = query(&self.socket(), "get=1\n\n").map_err(Error::io(format!("query {}", self.device)))?;
        Ok(state.contains("endpoint=["))
    }

    /// The cross-platform userspace interface: <https://www.wireguard.com/xplatform/>.
    fn set(&self, configuration: &str) -> Result<()> {
        let request = format!("set=1\n{configuration}\n");
        eventually(START_TIMEOUT, &format!("a configured {}", self.device), || {
            Ok(match query(&self.socket(), &request) {
                Ok(response) if response.contains("errno=0") => Progress::Done(()),
                Ok(response) => Progress::Missing(response),
                Err(error) => Progress::Missing(error.to_string()),
            })
        })
    }

    fn socket(&self) -> PathBuf {
        Path::new(SOCKETS).join(format!("{}.sock", self.device))
    }
}

impl Drop for WireGuard {
    fn drop(&mut self) {
        // The process is killed, so it cannot remove its socket.
        let _ = fs::remove_file(self.socket());
    }
}

fn keys(host: &Host) -> (&'static str, &'static str) {
    if host.number().get() == 1 { KEYS[0] } else { KEYS[1] }
}

/// Reads the response up to its empty line, because only one implementation closes the connection.
fn query(socket: &Path, request: &str) -> std::io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(START_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    for line in BufReader::new(stream).lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        response += &line;
        response.push('\n');
    }
    Ok(response)
}
