//! A full affinity map shows in the status, with the Service that has filled it.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use meshwork_api::model::StatusReport;
use meshwork_lab::{Lab, Progress, eventually};
use serde_json::json;

use super::peers::expect;
use super::{Cluster, cluster_ips, numbered};
use crate::support::wait_until_healthy;

#[test]
fn a_full_affinity_map_is_a_warning_that_names_its_largest_user() {
    let lab = Lab::build("svcsticky").unwrap().hosts(3).without_daemons().unwrap();
    let (cluster, host) = (Cluster::start(&lab), lab.host(1));
    for (name, number) in [("busy", 24), ("quiet", 25)] {
        cluster.api.apply(&numbered(name, number, json!({ "sessionAffinity": "ClientIP" }))).unwrap();
        cluster.set_endpoints(name, "a");
        expect(cluster.client.namespace(), cluster_ips(number), "a");
    }
    let status = || host.get::<StatusReport>("/v1/status").unwrap();
    assert_eq!(status().overflows, []);

    // The entries point at the real backend, or the proxy would delete them.
    let known = host.exec("nft list map inet meshwork-proxy affinity4".split(' ')).unwrap();
    let backend = known.rsplit(" : ").next().unwrap().split(" }").next().unwrap();
    let entries = (0..250_000).map(|client| {
        format!("10.96.0.24 . tcp . 80 . {} timeout 1h : {backend}", Ipv4Addr::from_bits(0x6440_0000 + client))
    });
    let script = host.directory().join("clients.nft");
    let entries = Vec::from_iter(entries).join(",\n");
    fs::write(&script, format!("add element inet meshwork-proxy affinity4 {{ {entries} }}\n")).unwrap();
    host.exec(["nft", "-f", script.to_str().unwrap()]).unwrap();

    // The pause between counts grows with the machine's load.
    eventually(Duration::from_secs(330), "a warning", || {
        let warnings = status().warnings.join("; ");
        Ok(if warnings.contains("session affinity") { Progress::Done(()) } else { Progress::Missing(warnings) })
    })
    .unwrap();
    assert!(status().overflows.iter().map(|overflow| &overflow.name).eq(["busy"]));
    wait_until_healthy(host);
}
