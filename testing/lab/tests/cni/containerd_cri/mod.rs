//! containerd runs pods on the mesh over CRI, and derives network readiness from its CNI configuration directory.
//!
//! Everything is real except the kubelet, whose calls the tests make, and the image, which only sleeps.

mod kubelet;
mod programs;
mod runtime;

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use meshwork_api::model::{Lease, Leases};
use meshwork_lab::{Host, Lab, Pod, Progress, eventually};

use crate::support::wait_for_kernel_objects;
use kubelet::Kubelet;
use runtime::Containerd;

/// Covers the 5 s that a restarted daemon may wait for its peers before it grants leases.
const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn a_pod_of_a_kubelet_reaches_a_pod_of_another_host_and_leaves_nothing() {
    let lab = Lab::build("cripod").unwrap().hosts(2).up().unwrap();
    let (host, far) = (lab.host(1), lab.host(2).pod("far").unwrap());
    wait_for_kernel_objects(host);
    let before = network_state(host);
    let containerd = Containerd::start(host);
    let kubelet = networked(&containerd);

    let sandbox = kubelet.run("box");
    let [lease] = leases(host).try_into().unwrap();
    assert_eq!([&lease.sandbox, &lease.pod.namespace, &lease.pod.name], [&sandbox, "lab", "box"]);
    let addresses = kubelet.addresses(&sandbox);
    assert_eq!(addresses, lease.addresses, "the pod's status has the leased addresses");
    assert!(matches!(addresses[..], [IpAddr::V4(_), IpAddr::V6(_)]), "{addresses:?}");
    reach_each_other(&kubelet, &sandbox, &addresses, &far);

    kubelet.stop(&sandbox);
    assert_eq!((kubelet.state(&sandbox), leases(host)), ("SANDBOX_NOTREADY".into(), Vec::new()));
    assert!(far.ping(addresses[0]).unwrap().received == 0, "the stopped pod does not reply");
    kubelet.stop(&sandbox);
    kubelet.remove(&sandbox);
    assert_eq!((kubelet.sandboxes(), containerd.groups().inner()), (Vec::new(), Vec::new()));
    drop(containerd);
    assert_eq!(network_state(host), before);
}

#[test]
fn the_network_is_ready_once_the_conflist_exists() {
    let lab = Lab::build("crinetwork").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let containerd = Containerd::start(host);
    let kubelet = Kubelet::of(&containerd);
    let (ready, reason) = kubelet.network();
    assert!(!ready && reason.contains("cni plugin not initialized"), "{reason}");
    let refusal = kubelet.try_run("early").unwrap_err();
    assert!(refusal.contains("cni"), "{refusal}");
    containerd.configure();
    wait_for_network(&kubelet);
    kubelet.run("late");
    let names: Vec<_> = leases(host).into_iter().map(|lease| lease.pod.name).collect();
    assert_eq!(names, ["late"]);
}

#[test]
fn calls_that_fail_without_the_daemon_succeed_on_retry() {
    let lab = Lab::build("criagain").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let containerd = Containerd::start(host);
    let kubelet = networked(&containerd);
    host.stop().unwrap();
    let refusal = kubelet.try_run("box").unwrap_err();
    assert!(refusal.contains("meshd is not reachable"), "{refusal}");
    host.start().unwrap();
    let sandbox = eventually(TIMEOUT, "a sandbox", || Ok(progress(kubelet.try_again("box")))).unwrap();

    host.stop().unwrap();
    let refusal = kubelet.try_stop(&sandbox).unwrap_err();
    assert!(refusal.contains("meshd is not reachable"), "{refusal}");
    host.start().unwrap();
    eventually(TIMEOUT, "the sandbox's end", || Ok(progress(kubelet.try_stop(&sandbox)))).unwrap();
    assert_eq!(leases(host), []);
}

/// A kubelet whose node has a network.
fn networked<'a>(containerd: &'a Containerd<'a>) -> Kubelet<'a> {
    containerd.configure();
    let kubelet = Kubelet::of(containerd);
    wait_for_network(&kubelet);
    kubelet
}

fn wait_for_network(kubelet: &Kubelet<'_>) {
    eventually(TIMEOUT, "the condition NetworkReady", || {
        let (ready, reason) = kubelet.network();
        Ok(if ready { Progress::Done(()) } else { Progress::Missing(reason) })
    })
    .unwrap();
}

/// Pings in both directions between a container of the sandbox and a pod on the other host.
fn reach_each_other(kubelet: &Kubelet<'_>, sandbox: &str, addresses: &[IpAddr], far: &Pod) {
    let container = kubelet.start_container(sandbox);
    for address in far.addresses() {
        let answer = kubelet.exec(&container, &["ping", "-n", "-c1", "-w5", &address.to_string()]);
        assert_eq!(answer["exitCode"], 0, "{address}: {answer}");
    }
    for &address in addresses {
        assert_eq!(far.ping(address).unwrap().received, 1, "{address}");
    }
}

fn progress<T>(tried: Result<T, String>) -> Progress<T> {
    tried.map_or_else(Progress::Missing, Progress::Done)
}

fn leases(host: &Host) -> Vec<Lease> {
    host.get::<Leases>("/v1/pods").unwrap().leases
}

/// The host's links, our routes, and this lab's mounts outside containerd.
fn network_state(host: &Host) -> [String; 3] {
    let links = host.exec(["ip", "-o", "link", "show"]).unwrap();
    let names = links.lines().filter_map(|line| line.split(": ").nth(1)).collect::<Vec<_>>().join(" ");
    let routes = host.exec(["ip", "route", "show", "table", "all", "proto", "83"]).unwrap();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let folder = host.directory().display().to_string();
    [names, routes, mounts.lines().filter(|line| line.contains(&folder)).collect()]
}
