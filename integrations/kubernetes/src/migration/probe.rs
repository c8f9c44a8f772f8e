//! A TCP server that answers with the client's address, and its client. They run in short-lived pods.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, ToSocketAddrs};
use std::thread;
use std::time::Duration;

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::ClusterError;

const PORT: u16 = 6780;
const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_ANSWER_BYTES: u64 = 64;

#[derive(Debug, Args)]
pub(crate) struct ProbeArgs {
    /// Connect to the probe server at this address, and print the source address that it sees [default: be a server]
    #[arg(value_name = "ADDR")]
    peer: Option<IpAddr>,

    /// Also resolve this name and connect to it
    #[arg(long, value_name = "NAME:PORT", requires = "peer")]
    service: Option<String>,
}

pub(crate) async fn run(args: &ProbeArgs) -> Result<(), ClusterError> {
    let Some(peer) = args.peer else { return serve().await };
    let failed = |target: String| move |source| ClusterError::Probe { target, source };
    let mut seen = String::new();
    let read = |stream: TcpStream| stream.take(MAX_ANSWER_BYTES).read_to_string(&mut seen);
    connect((peer, PORT)).and_then(read).map_err(failed(peer.to_string()))?;
    if let Some(service) = &args.service {
        connect(service.as_str()).map_err(failed(service.clone()))?;
    }
    Ok(writeln!(io::stdout(), "{seen}")?)
}

fn connect(target: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut error = io::Error::from(io::ErrorKind::NotFound);
    for address in target.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, TIMEOUT) {
            Ok(stream) => return stream.set_read_timeout(Some(TIMEOUT)).map(|()| stream),
            Err(failure) => error = failure,
        }
    }
    Err(error)
}

async fn serve() -> Result<(), ClusterError> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT))
        .or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))?;
    thread::Builder::new().spawn(move || {
        loop {
            // The client reports a failure.
            let _ = listener.accept().and_then(|(mut stream, client)| write!(stream, "{}", client.ip().to_canonical()));
        }
    })?;
    signal(SignalKind::terminate())?.recv().await;
    Ok(())
}
