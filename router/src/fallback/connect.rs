//! Opens a connection to a listener, directly or with HTTP CONNECT (RFC 9110, section 9.3.6).

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::time::Duration;

use meshwork_credentials::address::Scope;
use meshwork_wire::PeerId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::error::TcpError;
use super::handshake::{Authenticated, Handshaker, Identified, TlsClient};
use crate::bypass;
use crate::config::{DEFAULT_PORT, Proxy, Target};

/// For each round trip: the TCP handshake, a proxy's answer, the TLS handshake and the proof of the secret.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Addresses are tried this far apart until one succeeds, as in Happy Eyeballs (RFC 8305).
const STAGGER: Duration = Duration::from_millis(250);

/// Addresses that are tried for one name.
const MAX_ADDRESSES: usize = 8;

const HTTPS_PORT: u16 = 443;

/// Limits of a proxy's response.
const MAX_RESPONSE_BYTES: usize = 8192;
const MAX_RESPONSE_HEADERS: usize = 64;

/// Where a node without links looks for a listener: also on port 443, if `target` was given without a port.
pub(super) fn with_https(target: &Target, proxy: Option<&Proxy>) -> Vec<Target> {
    let mut targets = vec![target.clone()];
    if target.port == DEFAULT_PORT {
        // The first one's error is reported, and most proxies allow only HTTPS.
        targets.insert(proxy.is_none().into(), Target { port: HTTPS_PORT, ..target.clone() });
    }
    targets
}

/// Like [`reach`], and then proves the secret.
pub(super) async fn connect(
    handshaker: &Handshaker,
    proxy: Option<&Proxy>,
    targets: Vec<Target>,
    member: Option<PeerId>,
) -> Result<Authenticated, TcpError> {
    let identified = reach(&handshaker.client, proxy, targets, member).await?;
    timeout(CONNECT_TIMEOUT, handshaker.authenticate(identified)).await.unwrap_or(Err(TcpError::Silent))
}

/// Connects to the first of `targets` that answers, and is `member` if that is given. The error is the first target's.
pub(super) async fn reach(
    client: &TlsClient,
    proxy: Option<&Proxy>,
    targets: Vec<Target>,
    member: Option<PeerId>,
) -> Result<Identified, TcpError> {
    let mut attempts = JoinSet::new();
    for (turn, target) in (0..).zip(targets) {
        let (client, proxy) = (client.clone(), proxy.filter(|proxy| proxy.serves(&target)).cloned());
        attempts.spawn(async move {
            sleep(STAGGER * turn).await;
            identify(&client, proxy, target, member).await.map_err(|error| (turn, error))
        });
    }
    first_success(attempts).await.map_err(|error| error.unwrap_or(TcpError::Closed))
}

/// The first result that is not an error, or else the error of the earliest turn. Other attempts are cancelled.
async fn first_success<T: 'static, E: 'static>(mut attempts: JoinSet<Result<T, (u32, E)>>) -> Result<T, Option<E>> {
    let mut errors = Vec::new();
    while let Some(Ok(result)) = attempts.join_next().await {
        match result {
            Ok(success) => return Ok(success),
            Err(error) => errors.push(error),
        }
    }
    Err(errors.into_iter().min_by_key(|(turn, _)| *turn).map(|(_, error)| error))
}

async fn identify(
    client: &TlsClient,
    proxy: Option<Proxy>,
    target: Target,
    member: Option<PeerId>,
) -> Result<Identified, TcpError> {
    let timed_out = || io::Error::from(ErrorKind::TimedOut);
    let socket = match proxy {
        None => {
            let opened = timeout(CONNECT_TIMEOUT, open(&target, member.is_some())).await;
            opened.unwrap_or_else(|_| Err(timed_out())).map_err(|error| TcpError::Connect(target.clone(), error))?
        }
        Some(proxy) => {
            let (opened, address) =
                (timeout(CONNECT_TIMEOUT * 2, request(&proxy, &target)).await, proxy.address().clone());
            match opened.unwrap_or_else(|_| Err(timed_out())) {
                Ok((socket, 200..=299)) => socket,
                // tinyproxy answers a wrong password with 401.
                Ok((_, 401 | 407)) => return Err(TcpError::ProxyCredentials(address)),
                Ok((_, status)) => return Err(TcpError::ProxyRefused(address, target, status)),
                Err(error) => return Err(TcpError::Proxy(address, error)),
            }
        }
    };
    let identified = timeout(CONNECT_TIMEOUT, client.identify(socket, &target)).await;
    match identified.map_err(|_| TcpError::Tls(target.clone(), timed_out()))?? {
        identified if member.is_some_and(|member| member != identified.peer()) => Err(TcpError::OtherNode(target)),
        identified => Ok(identified),
    }
}

/// Whether a member may direct this node to an address. Services of this host and its link are off limits.
pub(super) fn is_remote(address: IpAddr) -> bool {
    Scope::of(address).is_some()
}

async fn open(target: &Target, is_from_member: bool) -> io::Result<TcpStream> {
    let addresses = bypass::resolve(&target.host, target.port).await?.into_iter();
    let addresses = addresses.filter(|address| !is_from_member || is_remote(address.ip())).take(MAX_ADDRESSES);
    let mut attempts = JoinSet::new();
    for (turn, address) in (0..).zip(addresses) {
        attempts.spawn(async move {
            sleep(STAGGER * turn).await;
            bypass::connect(address).await.map_err(|error| (turn, error))
        });
    }
    first_success(attempts).await.map_err(|error| error.unwrap_or_else(|| io::Error::other("no usable address")))
}

/// Sends CONNECT and returns the status code. The proxy resolves the name, since the site's resolver may be unable to.
async fn request(proxy: &Proxy, target: &Target) -> io::Result<(TcpStream, u16)> {
    let mut socket = open(proxy.address(), false).await?;
    let start = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
    let authorization = proxy.credentials().map_or([""; 3], |basic| ["Proxy-Authorization: Basic ", basic, "\r\n"]);
    let request = Zeroizing::new([&[start.as_str()][..], &authorization, &["\r\n"]].concat().concat());
    socket.write_all(request.as_bytes()).await?;
    // The client speaks first in TLS, so this cannot read into the tunnel.
    let (mut response, mut length) = (vec![0; MAX_RESPONSE_BYTES], 0);
    loop {
        match socket.read(&mut response[length..]).await? {
            0 => return Err(io::Error::other("its response is incomplete or too long")),
            read => length += read,
        }
        if let Some(status) = parse_status(&response[..length])? {
            return Ok((socket, status));
        }
    }
}

/// The status code, once the head of the response is complete. Its text is never shown, as it may quote the request.
pub(super) fn parse_status(response: &[u8]) -> io::Result<Option<u16>> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_RESPONSE_HEADERS];
    let mut parsed = httparse::Response::new(&mut headers);
    let status = parsed.parse(response).map_err(|_| io::Error::other("its response is not valid HTTP"))?;
    Ok(parsed.code.filter(|_| status.is_complete()))
}
