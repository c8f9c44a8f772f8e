//! `meshctl trace` to machines behind a subnet route.

use meshwork_api::trace::{TraceCause, TraceReport, TraceVerdict};
use meshwork_lab::Lab;

use super::{AROUND_LAN, LAN, SERVER, on_lan, sh, start, wait_for_echo};
use crate::support::wait_until;

#[test]
fn a_trace_follows_the_route_to_its_advertiser() {
    let builder = Lab::build("subnettrace").unwrap().hosts(2).flags(1, &["--accept-route", AROUND_LAN]);
    let (lab, server) = start(builder.flags(2, &["--advertise-route", LAN]), &[2]);
    let (h1, h2) = (lab.host(1), lab.host(2));
    let pod = h1.pod("a").unwrap();
    wait_for_echo(pod.namespace(), (&server, &on_lan(SERVER)), &on_lan(2));
    let source = pod.addresses()[0].to_string();
    let wait_for = |destination: &str, expected: Option<(&str, TraceCause)>| {
        wait_until(&format!("the result {expected:?} for {destination}"), || {
            let output =
                h1.namespace().output(h1.meshctl_line(&["trace", &source, destination, "-o", "json"])).unwrap();
            let Ok(report) = serde_json::from_slice::<TraceReport>(&output.stdout) else { return false };
            println!("{report:?}");
            let last = report.steps.last().unwrap();
            match expected {
                Some((node, cause)) => (last.node.as_str(), last.cause) == (node, Some(cause)),
                None => {
                    let names_route = report.steps.iter().any(|step| step.detail.contains("172.30.1.0/24 of h2"));
                    report.verdict == TraceVerdict::Reachable && names_route
                }
            }
        });
    };
    wait_for("172.30.1.99", None);
    wait_for("172.30.2.1", Some(("h1", TraceCause::NoRoute)));
    sh(&server, "sysctl -qw net.ipv4.icmp_echo_ignore_all=1");
    wait_for("172.30.1.99", Some(("h2", TraceCause::NoReply)));
    let chain = "add chain inet host forward { type filter hook forward priority 0; }";
    sh(h2.namespace(), &format!("nft 'add table inet host; {chain}; add rule inet host forward tcp dport 80 drop'"));
    wait_for("172.30.1.99:80", Some(("h2", TraceCause::Firewall)));
}
