//! The Kubernetes checks of `meshctl connectivity test`. One DNAT rule and a listener stand in for kube-proxy and its backend.

use std::net::TcpListener;

use meshwork_lab::Host;
use serde_json::Value;

/// Expects the node to serve the address of the cluster's DNS Service.
pub(super) fn the_connectivity_test_checks_cluster_dns_and_a_cluster_ip(host: &Host) {
    let verdicts = || {
        let output = host.namespace().output(host.meshctl_line(&["connectivity", "test", "-o", "json"])).unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let results = report["results"].as_array().unwrap().iter();
        let results = results.filter(|result| result["check"].as_str().unwrap().starts_with("cluster-"));
        let verdicts = results.map(|result| format!("{} {}", result["check"], result["verdict"]).replace('"', ""));
        (output.status.success(), verdicts.collect::<Vec<_>>().join(", "))
    };
    let listener = host.namespace().run(|| TcpListener::bind((host.underlay()[0], 0))).unwrap().unwrap();
    let nat = format!("ip daddr 10.96.0.1 tcp dport 443 dnat to {}", listener.local_addr().unwrap());
    host.exec(["nft", &format!("add rule ip proxy nat {nat}")]).unwrap();
    assert_eq!(verdicts(), (true, "cluster-dns passed, cluster-dns passed, cluster-ip passed".to_owned()));

    drop(listener);
    // The first label of the query has the length of `kubernetes`.
    host.exec(["nft", "add rule ip proxy refuse ip daddr 169.254.67.53 udp dport 53 @th,160,8 10 drop"]).unwrap();
    assert_eq!(verdicts(), (false, "cluster-dns failed, cluster-dns passed, cluster-ip failed".to_owned()));
    host.exec(["nft", "flush chain ip proxy refuse"]).unwrap();
}
