//! `meshlab bench --tcp-fallback`: compares a relay that is reached over TCP with the same relay reached over UDP.

use std::time::Duration;

use meshwork_api::model::{PathKind, PathsReport};

use crate::bench::tunnels::measure::Endpoints;
use crate::bench::tunnels::results::percentile;
use crate::error::{Error, Result};
use crate::lab::Lab;
use crate::net::topology::LabName;
use crate::{interrupt, say};

const RELAY: u16 = 1;
const SERVER: u16 = 2;
/// Cut off from the server.
const UDP_CLIENT: u16 = 3;
/// Without any UDP.
const TCP_CLIENT: u16 = 4;
const SAMPLE: Duration = Duration::from_secs(1);

/// Measures one TCP stream in each direction on both paths, and prints the median ratios.
///
/// # Errors
/// If the lab fails, or traffic takes another path.
pub fn run(name: &str, rounds: usize) -> Result<()> {
    interrupt::end_lab_on_signal(&LabName::new(name)?)?;
    let mut builder = Lab::build(name)?.hosts(TCP_CLIENT).flags(RELAY, &["--tcp-listen=443", "--relay-limit=100000"]);
    for host in [SERVER, UDP_CLIENT, TCP_CLIENT] {
        builder = builder.flags(host, &["--relay-limit=0"]);
    }
    let mut lab = builder.without_daemons()?;
    lab.cut(SERVER, UDP_CLIENT)?;
    lab.set_udp_blocked(TCP_CLIENT, true)?;
    lab.start()?;
    let [server, udp, tcp] = [SERVER, UDP_CLIENT, TCP_CLIENT].map(|host| lab.host(host).pod("mesh"));
    let (server, udp, tcp) = (server?, udp?, tcp?);
    for (direction, pairs) in
        [("upload", [(&udp, &server), (&tcp, &server)]), ("download", [(&server, &udp), (&server, &tcp)])]
    {
        let mut ratios = Vec::new();
        for round in 1..=rounds {
            let [udp, tcp] = pairs.map(|(from, to)| Endpoints::between(from, to)?.throughput(SAMPLE));
            let (udp, tcp) = (udp?, tcp?);
            say!("{direction}, round {round}: UDP relay {udp:.2} Gbit/s, TCP relay {tcp:.2} Gbit/s");
            check_path(&lab, UDP_CLIENT)?;
            check_path(&lab, TCP_CLIENT)?;
            ratios.push(tcp / udp);
        }
        say!("{direction}: TCP relay / UDP relay = {:.2} (target 0.3)", percentile(ratios, 50).unwrap_or_default());
    }
    lab.down()
}

fn check_path(lab: &Lab, client: u16) -> Result<()> {
    let report: PathsReport = lab.host(client).get("/v1/paths")?;
    match report.paths.paths.iter().find(|path| path.nickname == format!("h{SERVER}")) {
        Some(path) if path.kind == PathKind::Relay && report.tcp.contains(&path.peer) == (client == TCP_CLIENT) => {
            Ok(())
        }
        path => Err(Error::Unproven(format!("h{client} uses an unexpected path: {path:?}"))),
    }
}
