//! A cluster survives upgrades, lost nodes and API server outages. Checked with pods that the lab attaches itself.

use std::thread;
use std::time::{Duration, Instant};

use meshwork_api::model::{Ipam, Leases, PathKind, Paths, PeerState, Peers};
use meshwork_lab::{Host, Lab, Pod, Progress, bench::churn, eventually, figure, took, took_within};
use serde_json::json;

use super::cluster::Cluster;
use super::kubeadm::{self, Networks};
use super::{TIMEOUT, deployed, images, policies, service, upgrades, web};

/// The length of the API server outage in seconds.
const OUTAGE_SECONDS: u32 = 60;

/// Attachments per second during the outage.
const CHURN: u32 = 30;

/// Pods that are created at once.
const MANY: usize = 40;

/// The target for reassigning a deleted Node's blocks, once its daemon has been silent for 30 s.
pub(crate) const REASSIGNMENT_TARGET: Duration = Duration::from_secs(10);

#[test]
#[ignore = "takes minutes: make test-long"]
fn a_cluster_survives_upgrades_lost_nodes_and_api_server_outages() {
    let lab = Lab::build("endures").unwrap().hosts(3).without_daemons().unwrap();
    let mut cluster = Cluster::start_on(&lab, 1..=3, Networks::IPV4);
    if std::env::var_os(images::EARLIER).is_some() {
        let chart = "helm template meshwork deploy/chart -n kube-system --kube-version 1.34";
        cluster.shell(&[format!("{chart} --set restrictedSockets=false | kubectl apply -f -")]);
    } else {
        cluster.kubectl(&super::APPLY_ADMISSION_POLICY);
        cluster.kubectl(&["apply", "-f", deployed("meshwork.yaml").to_str().unwrap()]);
    }
    cluster.wait_for_nodes();
    cluster.apply(&web());
    cluster.apply(&service());
    for daemon_set in [&["daemonset/web"] as &[&str], &["-n", "kube-system", "daemonset/meshwork"]] {
        cluster.kubectl(&[&["rollout", "status", "--timeout=120s"], daemon_set].concat());
    }

    // The outages below test the DNS server of meshd.
    kubeadm::stop_coredns(&cluster);
    declare_lab_pods(&cluster);
    upgrades::lose_nothing(&cluster, &lab);
    many_pods_start_at_once(&cluster, &lab);
    policies::hold_for_real_pods(&cluster);
    a_node_boots(&mut cluster, &lab);
    [false, true].iter().for_each(|scaled_away| a_node_is_replaced(&mut cluster, &lab, *scaled_away));
    two_nodes_are_partitioned(&cluster, &lab);
    a_running_node_is_removed(&cluster, &lab);
    the_api_server_is_down(&mut cluster, &lab);
    the_control_plane_crashes(&mut cluster, &lab);

    // A mesh that the earlier release created keeps its range and both families, also on replaced nodes.
    let (range, families) =
        if std::env::var_os(images::EARLIER).is_some() { ("10.32.0.0/12", 2) } else { (Networks::IPV4.pods, 1) };
    for host in lab.hosts() {
        assert_eq!(host.get::<Ipam>("/v1/ipam").unwrap().summary.range[0].to_string(), range);
    }
    cluster.pods("app=web").iter().for_each(|(_, addresses)| assert_eq!(addresses.len(), families));
}

/// Creates Pod objects that are never scheduled. The lab's own pods need them to get their policy rules.
pub(super) fn declare_lab_pods(cluster: &Cluster<'_>) {
    cluster.kubectl(&["create", "namespace", "lab"]);
    for name in ["witness", "w1", "w2", "w3", "w4"] {
        cluster.apply(&json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name, "namespace": "lab" },
            "spec": {
                "schedulingGates": [{ "name": "meshwork.invalid/lab" }],
                "containers": [{ "name": "none", "image": images::PAUSE }],
            },
        }));
    }
}

fn many_pods_start_at_once(cluster: &Cluster<'_>, lab: &Lab) {
    let held = || {
        let leases = |host: &Host| host.get::<Leases>("/v1/pods").unwrap().leases.len();
        lab.hosts().iter().map(leases).sum::<usize>()
    };
    let (before, started_at) = (held(), Instant::now());
    let labels = json!({ "app": "many" });
    cluster.apply(&json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "many" },
        "spec": {
            "replicas": MANY,
            "selector": { "matchLabels": labels },
            "template": {
                "metadata": { "labels": labels },
                "spec": { "terminationGracePeriodSeconds": 0, "containers": [{ "name": "many", "image": images::PAUSE }] },
            },
        },
    }));
    cluster.kubectl(&["rollout", "status", "deployment/many", "--timeout=170s"]);
    figure(format_args!("{:.1} pods a second began on three nodes", MANY as f64 / started_at.elapsed().as_secs_f64()));
    assert_eq!(held(), before + MANY);
    cluster.kubectl(&["delete", "deployment/many"]);
    eventually(TIMEOUT, "the leases of ended pods", || {
        let now = held();
        Ok(if now == before { Progress::Done(()) } else { Progress::Missing(format!("{now} instead of {before}")) })
    })
    .unwrap();
}

/// Traffic, CNI calls and DNS keep working.
fn the_api_server_is_down(cluster: &mut Cluster<'_>, lab: &Lab) {
    let cluster_ip = cluster.cluster_ip("web");
    let (pods, started_at) = ([2, 3].map(|number| lab.host(number).pod("witness").unwrap()), Instant::now());
    cluster.api.stop();
    let table = thread::scope(|scope| {
        let churn = scope.spawn(|| churn::on(lab.host(2), CHURN, OUTAGE_SECONDS).unwrap());
        while !churn.is_finished() {
            assert_eq!(pods[0].ping(pods[1].ipv4().unwrap()).unwrap().received, 1);
            assert_eq!(service_address(&pods[0]).trim(), cluster_ip);
        }
        churn.join().unwrap()
    });
    figure(format_args!("without an API server for {:.0?}:\n{table}", started_at.elapsed()));
    cluster.api.resume();
    cluster.wait_for_nodes();
    pods.into_iter().for_each(|pod| pod.detach().unwrap());
}

/// Resolves the Service from a pod.
fn service_address(pod: &Pod) -> String {
    pod.exec(["dig", "@10.96.0.10", "+short", "+time=2", "web.default.svc.cluster.local"]).unwrap()
}

/// DNS serves the last known records, and new pods start after recovery.
fn the_control_plane_crashes(cluster: &mut Cluster<'_>, lab: &Lab) {
    let cluster_ip = cluster.cluster_ip("web");
    let pods = [1, 3].map(|number| lab.host(number).pod("witness").unwrap());
    cluster.api.crash();
    assert_eq!(pods[0].ping(pods[1].ipv4().unwrap()).unwrap().received, 1);
    assert_eq!(service_address(&pods[0]).trim(), cluster_ip);
    cluster.api.resume();
    let started_at = Instant::now();
    cluster.wait_for_nodes();
    cluster.kubectl(&["rollout", "restart", "daemonset/web"]);
    cluster.kubectl(&["rollout", "status", "daemonset/web", "--timeout=170s"]);
    took("other pods ran on all nodes after the API server and its store were killed", started_at.elapsed());
    pods.into_iter().for_each(|pod| pod.detach().unwrap());
}

/// An operator removes a node that is only partitioned. Its pods get an event when it returns, and work once recreated.
fn a_running_node_is_removed(cluster: &Cluster<'_>, lab: &Lab) {
    let pod = cluster.kubectl(&["get", "pods", "-l", "app=web", "--field-selector=spec.nodeName=h3", "-o", "name"]);
    let pod = pod.trim().trim_start_matches("pod/");
    [1, 2].iter().for_each(|other| lab.cut(*other, 3).unwrap());
    // By ID, because earlier machines had the same name.
    let id = peers(lab.host(3)).peers[0].id.to_string();
    lab.host(1).meshctl(&["peer", "remove", &id, "--force", "--wait"]).unwrap();
    lab.heal().unwrap();
    let about = format!("involvedObject.name={pod},reason=MeshworkAddressLost");
    eventually(TIMEOUT, "an event of the pod that lost its address", || {
        let events =
            cluster.kubectl(&["get", "events", "--field-selector", &about, "-o", "jsonpath={.items[*].message}"]);
        if events.contains("delete the pod") {
            return Ok(Progress::Done(()));
        }
        let views = ["/v1/status", "/v1/pods", "/v1/ipam"]
            .map(|route| lab.host(3).get::<serde_json::Value>(route).map(|view| view.to_string()));
        Ok(Progress::Missing(format!("{pod}: {events}\n{views:?}\n{}", cluster.state())))
    })
    .unwrap();
    cluster.kubectl(&["delete", "pod", pod]);
    cluster.wait_for_answers("app=web", 3);
}

fn two_nodes_are_partitioned(cluster: &Cluster<'_>, lab: &Lab) {
    let pods = [2, 3].map(|number| lab.host(number).pod("witness").unwrap());
    let reaches = || pods[0].ping(pods[1].ipv4().unwrap()).unwrap().received == 1;
    lab.cut(2, 3).unwrap();
    let by = |kind: PathKind| {
        eventually(TIMEOUT, &format!("an answer by {kind:?}"), || {
            let paths = lab.host(2).get::<Paths>("/v1/paths").unwrap().paths;
            let is_it = paths.iter().any(|path| path.nickname == "h3" && path.up && path.kind == kind);
            Ok(if is_it && reaches() { Progress::Done(()) } else { Progress::Missing(format!("{paths:?}")) })
        })
        .unwrap();
    };
    by(PathKind::Relay);
    lab.heal().unwrap();
    let healed = Instant::now();
    by(PathKind::Direct);
    took("direct path restored after the partition", healed.elapsed());
    cluster.wait_for_nodes();
    pods.into_iter().for_each(|pod| pod.detach().unwrap());
}

fn peers(host: &Host) -> Peers {
    host.get("/v1/peers").unwrap()
}

fn a_node_boots(cluster: &mut Cluster<'_>, lab: &Lab) {
    let before = peers(lab.host(3)).peers[0].id;
    cluster.switch_off(3);
    cluster.switch_on(3, false);
    let started_at = Instant::now();
    cluster.wait_for_answers("app=web", 3);
    took("a node that booted ran its pods again", started_at.elapsed());
    assert_eq!(peers(lab.host(3)).peers[0].id, before, "it is the same member");
}

/// An autoscaler marks the Node as deleted before it removes the machine, whose kubelet then stops the pods.
fn a_node_hands_over(cluster: &Cluster<'_>, host: &Host) {
    let before = owned(host);
    let pods =
        cluster.kubectl(&["-n", "kube-system", "get", "pods", "--field-selector=spec.nodeName=h3", "-o", "name"]);
    let daemon = pods.lines().find(|pod| !pod.contains("policy")).unwrap();
    let pre_stop = ["-n", "kube-system", "exec", daemon, "-c", "meshd", "--", "/bin/mesh-cluster", "leave"];
    cluster.kubectl(&pre_stop);
    assert_eq!(owned(host), before, "a machine that only boots keeps what it has");
    cluster.kubectl(&["patch", "node", "h3", "-p", r#"{"metadata":{"finalizers":["meshwork.invalid/lab"]}}"#]);
    cluster.kubectl(&["delete", "node", "h3", "--wait=false"]);
    cluster.kubectl(&pre_stop);
    // Blocks that contain a pod's address or the node's own are kept.
    let kept = 1 + host.get::<Leases>("/v1/pods").unwrap().leases.len() as u64;
    let left = owned(host);
    assert!(left < before && left <= kept * BLOCK_SIZE, "{left} of {before} addresses are left, {kept} of them in use");
}

/// The number of addresses in the smallest block of a /12.
const BLOCK_SIZE: u64 = 64;

/// IPv4 addresses that a node may hand out.
pub(crate) fn owned(host: &Host) -> u64 {
    host.get::<Ipam>("/v1/ipam").unwrap().summary.owned
}

/// The Node is deleted, and a new machine joins under the same name.
fn a_node_is_replaced(cluster: &mut Cluster<'_>, lab: &Lab, is_scaled_away: bool) {
    let before = peers(lab.host(3)).peers[0].id;
    let all: u64 = lab.hosts().iter().map(owned).sum();
    if is_scaled_away {
        a_node_hands_over(cluster, lab.host(3));
    }
    cluster.switch_off(3);
    // As when a cloud provider detects a lost machine.
    let state = || peers(lab.host(1)).peers.iter().find(|peer| peer.id == before).map(|peer| peer.state);
    eventually(TIMEOUT, "a member that counts as dead", || {
        Ok(if state() == Some(PeerState::Dead) {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{:?}", state()))
        })
    })
    .unwrap();
    if is_scaled_away {
        let let_go = r#"[{"op":"remove","path":"/metadata/finalizers"}]"#;
        cluster.kubectl(&["patch", "node", "h3", "--type=json", "-p", let_go]);
    } else {
        cluster.kubectl(&["delete", "node", "h3"]);
    }
    let deleted = Instant::now();
    eventually(TIMEOUT, "others to own all addresses", || {
        let owned: u64 = [1, 2].map(|number| owned(lab.host(number))).iter().sum();
        let is_gone = matches!(state(), None | Some(PeerState::Removed));
        Ok(if is_gone && owned == all {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{owned} of {all}, {:?}", state()))
        })
    })
    .unwrap();
    took_within("a deleted Node's addresses were owned again", deleted.elapsed(), REASSIGNMENT_TARGET);
    cluster.switch_on(3, true);
    images::import_next(lab.host(3));
    cluster.wait_for_answers("app=web", 3);
    assert_ne!(peers(lab.host(3)).peers[0].id, before, "it is another member of the same name");
}
