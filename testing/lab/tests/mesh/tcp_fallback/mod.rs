//! The TCP fallback, with real daemons behind a fabric that drops UDP.

mod listener;
mod paths;
mod proxy;
mod subnets;

use std::time::Duration;

use meshwork_api::model::{ConnectionState, Connections, PathsReport, StatusReport, TcpFallback};
use meshwork_lab::topology::HostNumber;
use meshwork_lab::{Host, Progress, eventually};

const TIMEOUT: Duration = Duration::from_secs(45);

/// `ADDRESS:PORT` of a lab host.
fn address(host: u16, port: u16) -> String {
    format!("{}:{port}", HostNumber::new(host).unwrap().address4())
}

fn fallback(host: &Host) -> TcpFallback {
    host.get::<StatusReport>("/v1/status").unwrap().tcp_fallback.unwrap()
}

/// The peers whose working path starts with TCP.
fn peers_over_tcp(host: &Host) -> Vec<String> {
    let PathsReport { paths, tcp, .. } = host.get("/v1/paths").unwrap();
    paths.paths.into_iter().filter(|path| path.up && tcp.contains(&path.peer)).map(|path| path.nickname).collect()
}

fn links_over_tcp(host: &Host) -> usize {
    let links = host.get::<Connections>("/v1/connections").map_or(vec![], |all| all.connections).into_iter();
    links.filter(|link| link.state == ConnectionState::Established && link.address.starts_with("tcp://")).count()
}

/// Shows the host's view on a timeout.
#[track_caller]
fn wait_on(host: &Host, what: &str, mut condition: impl FnMut() -> bool) {
    let poll = || Ok(if condition() { Progress::Done(()) } else { Progress::Missing(String::new()) });
    if let Err(error) = eventually(TIMEOUT, what, poll) {
        let view = ["paths", "connections"].map(|command| host.meshctl(&[command, "-o", "wide"]).unwrap_or_default());
        panic!("{error}\n{}\n{}", view.join("\n"), host.log_tail());
    }
}

#[track_caller]
fn wait_for_reason(host: &Host, words: &str) {
    let reasons = || host.get::<StatusReport>("/v1/status").map_or(vec![], |report| report.status.reasons);
    wait_on(host, &format!("the reason {words:?}"), || reasons().iter().any(|reason| reason.contains(words)));
}
