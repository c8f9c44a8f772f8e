//! Traces from a machine outside the mesh, for which the fabric's end of the host's link stands.

use meshwork_api::trace::{TraceCause as Cause, TraceStage as Stage, TraceVerdict};
use meshwork_lab::Lab;

use super::{finds, trace_until};

#[test]
fn an_outside_source_is_named_with_the_setting_that_permits_it() {
    let lab = Lab::build("traceout").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let (outsider, pod) = (host.number().gateway4().to_string(), host.pod("web").unwrap());
    let arguments = format!("{outsider} {}", pod.ipv4().unwrap());

    let expected = (Stage::Firewall, "h1", Cause::OutsideSource, "is outside the mesh");
    let remedy = finds("an outside source", host, &arguments, expected).remedy.unwrap();
    assert!(remedy.contains("--allow-source"), "{remedy}");
    host.take_over_with(&["--allow-source", &outsider]).unwrap();
    trace_until(host, &arguments, |report| report.verdict == TraceVerdict::Reachable);
}
