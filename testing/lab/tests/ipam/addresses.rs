//! Operations on single addresses: pools, moving an address between nodes, and inconsistent leases.

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::time::{Duration, Instant};

use meshwork_api::check::{Check, FindingKind, Reclaimed};
use meshwork_api::model::Leases;
use meshwork_lab::{Host, Lab, Namespace, Ping, Progress, eventually, took};
use serde::de::DeserializeOwned;

const DEADLINE: Duration = Duration::from_secs(20);
const POOL: &str = "web=10.40.0.0/24";

#[test]
fn pools_span_nodes_and_an_address_can_move_between_them() {
    let lab = Lab::build("pools").unwrap().hosts(2);
    let lab = lab.flags(1, &["--ipam-pool", POOL]).flags(2, &["--ipam-pool", POOL]).up().unwrap();
    let (one, two) = (lab.host(1), lab.host(2));
    let is_web = |address: Ipv4Addr| address.octets()[..3] == [10, 40, 0];

    let here = ManualPod::new(one, "here");
    let web = here.attach(&["--pool", "web"]);
    let plain = ManualPod::new(one, "plain").attach(&[]);
    let there = ManualPod::new(two, "there");
    let theirs = there.attach(&["--pool", "web", "--namespace", "shop", "--pod", "db"]);
    assert!(is_web(web) && is_web(theirs) && !is_web(plain), "{web} {theirs} {plain}");
    eventually(DEADLINE, "pods of one pool that reach each other", || {
        Ok(if here.reaches(theirs) { Progress::Done(()) } else { Progress::Missing("no answer".into()) })
    })
    .unwrap();

    let moved = ManualPod::new(one, "moved");
    let claim = ["--ip", &theirs.to_string(), "--claim"];
    let refused = eventually(DEADLINE, "a refusal that names the pod", || {
        let message = moved.try_attach(&claim).unwrap_err();
        Ok(if message.contains("shop/db") { Progress::Done(message) } else { Progress::Missing(message) })
    })
    .unwrap();
    assert!(refused.contains("release it there") && refused.contains("(h2)"), "{refused}");
    there.detach();
    let started_at = Instant::now();
    assert_eq!(moved.attach(&claim), theirs);
    took("an address moved from one node to another", started_at.elapsed());
    let answer: Check = json(one, &["ipam", "check"], 0);
    assert_eq!(answer.findings, []);

    let of_runtime = one.pod("runtime").unwrap();
    let output = one.namespace().output(one.meshctl_line(&["detach", of_runtime.namespace().name()])).unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && message.contains("CNI DEL"), "{message}");
}

#[test]
fn inconsistent_leases_are_found_and_claimed_or_reclaimed() {
    let lab = Lab::build("fit").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let empty = host.snapshot().unwrap();
    let lost = ManualPod::new(host, "lost");
    let address = lost.attach(&[]);
    host.kill().unwrap();
    host.restore(&empty).unwrap();
    let other = ManualPod::new(host, "other");
    // The first start removes the unknown pod's routes. The second must still recognise the pod by its link.
    for _ in 0..2 {
        host.start().unwrap();
        lab.wait_until_ready(DEADLINE).unwrap();
        assert_ne!(other.attach(&[]), address);
        other.detach();
        host.kill().unwrap();
    }
    host.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    let found: Check = json(host, &["ipam", "check"], 1);
    assert_eq!(found.findings.iter().map(|found| found.kind).collect::<Vec<_>>(), [FindingKind::NoLease]);
    assert!(found.findings[0].addresses.contains(&IpAddr::V4(address)), "{found:?}");
    let gateway = Ipv4Addr::new(169, 254, 1, 1);
    assert!(!lost.reaches(gateway), "nothing is routed to it");
    assert_eq!(lost.attach(&["--ip", &address.to_string(), "--claim"]), address);
    assert!(lost.reaches(gateway));

    let gone = ManualPod::new(host, "gone");
    gone.attach(&[]);
    gone.remove();
    eventually(DEADLINE, "a namespace whose link is gone as well", || {
        let found = host.get::<Check>("/v1/ipam/check")?.findings;
        Ok(if found.is_empty() { Progress::Missing("nothing is found".into()) } else { Progress::Done(()) })
    })
    .unwrap();
    let found: Check = json(host, &["ipam", "check"], 1);
    assert_eq!(found.findings.iter().map(|found| found.kind).collect::<Vec<_>>(), [FindingKind::SandboxGone]);
    let held = || host.get::<Leases>("/v1/pods").unwrap().leases.len();
    let reported: Reclaimed = json(host, &["ipam", "reclaim", "--dry-run"], 0);
    assert_eq!((reported.leases.len(), held()), (1, 2));
    let started_at = Instant::now();
    let freed: Reclaimed = json(host, &["ipam", "reclaim"], 0);
    took("the lease of a sandbox that is gone freed", started_at.elapsed());
    assert_eq!((freed.leases, held()), (reported.leases, 1), "the running pod keeps its lease");
    assert_eq!(json::<Check>(host, &["ipam", "check"], 0).findings, []);
}

/// A namespace for `meshctl attach`.
pub(crate) struct ManualPod<'a> {
    host: &'a Host,
    namespace: Namespace,
}

impl<'a> ManualPod<'a> {
    pub(crate) fn new(host: &'a Host, name: &str) -> Self {
        ip(&["netns", "add", host.sandbox(name).netns.file_name().unwrap().to_str().unwrap()]);
        Self { host, namespace: host.pod_namespace(name).unwrap() }
    }

    fn attach(&self, more: &[&str]) -> Ipv4Addr {
        self.try_attach(more).unwrap()
    }

    pub(crate) fn try_attach(&self, more: &[&str]) -> Result<Ipv4Addr, String> {
        let words = [&["attach", self.namespace.name()], more].concat();
        let output = self.host.namespace().output(self.host.meshctl_line(&words)).unwrap();
        let [addresses, message] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(addresses.split(' ').next().unwrap().parse().unwrap()) } else { Err(message) }
    }

    pub(crate) fn reaches(&self, address: Ipv4Addr) -> bool {
        Ping::to(address).run(&self.namespace).unwrap().received > 0
    }

    pub(crate) fn detach(&self) {
        self.host.meshctl(&["detach", self.namespace.name()]).unwrap();
    }

    fn remove(self) {
        ip(&["netns", "delete", self.namespace.name()]);
    }
}

/// Runs `meshctl`, asserts its exit code and parses its output.
fn json<T: DeserializeOwned>(host: &Host, words: &[&str], code: i32) -> T {
    let output = host.namespace().output(host.meshctl_line(&[words, &["-o", "json"]].concat())).unwrap();
    let reported = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(code), "{words:?}: {reported} {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_str(&reported).unwrap()
}

fn ip(arguments: &[&str]) {
    assert!(Command::new("ip").args(arguments).status().unwrap().success(), "ip {arguments:?}");
}
