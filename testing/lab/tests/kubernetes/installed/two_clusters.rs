//! Two clusters, each with its own API server and Services, join one mesh with one Helm value and stay independent.

use std::fs;
use std::thread;
use std::time::Instant;

use meshwork_api::model::{Ipam, PeerState, Peers, Status};
use meshwork_lab::{Host, Lab, Nat, Progress, administer, eventually, figure, took, took_within};
use serde_json::json;

use super::cluster::Cluster;
use super::kubeadm::{self, Networks};
use super::resilience::{REASSIGNMENT_TARGET, owned};
use super::{TIMEOUT, deployed, service, shell_blocks, web};

/// Hosts of the first cluster, of which the second one is switched off later, and the host of the other cluster.
pub(super) const EAST: [u16; 2] = [1, 2];
pub(super) const WEST: u16 = 3;
pub(super) const WEST_NETWORKS: Networks =
    Networks { services: "10.97.0.0/16,fd00:97::/112", dns: "10.97.0.10", ..Networks::DUAL_STACK };
/// Plain hosts and their NAT types.
const PLAIN: [(u16, Nat); 2] = [(4, Nat::PortRestricted), (5, Nat::Symmetric)];
/// The second cluster's Service, as a socat address.
const EXPORTED: &str = "TCP:web.default.svc.clusterset.local:80,connect-timeout=2";

#[test]
#[ignore = "takes minutes: make test-long"]
fn two_clusters_are_one_mesh_and_neither_needs_the_other() {
    let lab = PLAIN.iter().fold(Lab::build("two").unwrap().hosts(5), |lab, (host, nat)| lab.nat(*host, *nat));
    let lab = lab.without_daemons().unwrap();
    let (mut east, west) = thread::scope(|scope| {
        let west = scope.spawn(|| Cluster::start_on(&lab, WEST..=WEST, WEST_NETWORKS));
        (Cluster::start(&lab, 2), west.join().unwrap())
    });
    kubeadm::forward_clusterset_zone(&east);
    east.kubectl(&super::APPLY_ADMISSION_POLICY);
    east.kubectl(&["apply", "-f", deployed("meshwork.yaml").to_str().unwrap()]);
    east.wait_for_nodes();
    let started_at = Instant::now();
    join(&east, &west);
    west.wait_for_nodes();
    took("another cluster joined by one value until its node was ready", started_at.elapsed());
    [&east, &west].iter().for_each(|cluster| cluster.apply(&web()));
    east.wait_for_answers("app=web", 2);
    west.wait_for_answers("app=web", 1);
    assert_eq!(clusters(lab.host(WEST)).len(), 2);
    reach_each_other(&east, &west);
    rotate_the_secret(&east, &west);
    a_service_leads_to_the_other_cluster(&east, &west);
    policy_applies_through_the_service(&east, &west);
    plain_hosts_join(&east, &west, &lab);

    the_first_api_server_is_down(&mut east, &west);
    the_clusters_are_partitioned(&mut east, &west, &lab);
}

/// Follows the guide, but with `helm template`: an API server built with plain Go reports no version.
fn join(east: &Cluster<'_>, west: &Cluster<'_>) {
    let [block]: [String; 1] =
        shell_blocks("docs/guides/multi-cluster.md", "Join a second cluster").try_into().unwrap();
    let (create, install) = block.trim().split_once('\n').unwrap();
    let token = east.shell(&[create.replace(" --context east", "").replace(" > token", "")]);
    let install =
        install.replace("helm install", "helm template --kube-version 1.34").replace(" --kube-context west", "");
    let install = install.replace("join=token", "join=/dev/stdin");
    west.shell(&[format!("echo '{}' | {install} | kubectl apply -f -", token.trim())]);
}

/// Both clusters store the new secret, and their pods stay connected.
pub(super) fn rotate_the_secret(east: &Cluster<'_>, west: &Cluster<'_>) {
    let stored = |cluster: &Cluster<'_>| {
        cluster.kubectl(&["-n", "kube-system", "get", "secret", "meshwork", "-o", "jsonpath={.data.secret}"])
    };
    let before = stored(east);
    west.shell(&["kubectl meshwork secret rotate --timeout 2m".to_owned()]);
    eventually(TIMEOUT, "the new secret in both clusters", || {
        let is_updated = stored(east) != before && stored(east) == stored(west);
        Ok(if is_updated { Progress::Done(()) } else { Progress::Missing("a Secret is outdated".to_owned()) })
    })
    .unwrap();
    reach_each_other(east, west);
}

/// Names of clusters as a host sees them.
fn clusters(host: &Host) -> Vec<String> {
    host.get::<Status>("/v1/status").unwrap().clusters.into_keys().collect()
}

/// Uses the pods on hosts that are never switched off.
pub(super) fn reach_each_other(east: &Cluster<'_>, west: &Cluster<'_>) {
    let [theirs, ours] = [(west, WEST), (east, EAST[0])].map(|(cluster, host)| pod_on(cluster, host));
    eventually(TIMEOUT, "pods of two clusters to reach each other", || {
        let reaches = |cluster: &Cluster<'_>, from: &str, to: &[String]| {
            to.iter().try_for_each(|to| cluster.try_exec(from, &["ping", "-n", "-c1", "-w2", to]).map(drop))
        };
        let both = reaches(west, &theirs.0, &ours.1).and_then(|()| reaches(east, &ours.0, &theirs.1));
        Ok(both.map_or_else(Progress::Missing, Progress::Done))
    })
    .unwrap();
}

/// The name and addresses of the web pod on a host.
pub(super) fn pod_on(cluster: &Cluster<'_>, host: u16) -> (String, Vec<String>) {
    const WORDS: &str = "jsonpath={.items[0].metadata.name} {.items[0].status.podIPs[*].ip}";
    let node = format!("spec.nodeName=h{host}");
    let reported = cluster.kubectl(&["get", "pods", "-l", "app=web", "--field-selector", &node, "-o", WORDS]);
    let mut words = reported.split_whitespace().map(str::to_owned);
    (words.next().unwrap(), words.collect())
}

/// The Service is reachable by name, also after its pod is replaced.
fn a_service_leads_to_the_other_cluster(east: &Cluster<'_>, west: &Cluster<'_>) {
    west.apply(&service());
    west.kubectl(&["annotate", "service", "web", "meshwork/export=true"]);
    let (asker, _) = east.pods("app=web").swap_remove(0);
    for what in ["a Service of another cluster by name", "the same with another pod"] {
        let (wanted, _) = west.pods("app=web").swap_remove(0);
        let started_at = Instant::now();
        eventually(TIMEOUT, what, || {
            let reported = east.try_exec(&asker, &["socat", "-T5", "-", EXPORTED]);
            let is_there = reported.as_ref().is_ok_and(|name| name.trim() == wanted);
            Ok(if is_there {
                Progress::Done(())
            } else {
                Progress::Missing(format!("{reported:?} instead of {wanted}"))
            })
        })
        .unwrap();
        took(what, started_at.elapsed());
        recreate_pods(west);
    }
}

/// Both clusters declare the same pod CIDR. If kube-proxy masqueraded a client, policy would see a node in its place.
fn policy_applies_through_the_service(east: &Cluster<'_>, west: &Cluster<'_>) {
    let local = format!("TCP:{}:80,connect-timeout=2", west.cluster_ip("web"));
    for name in ["allowed", "denied"] {
        let spec = &web()["spec"]["template"]["spec"];
        west.apply(&json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec }));
    }
    let [allowed, denied] = EAST.map(|host| pod_on(east, host).0);
    west.kubectl(&["label", "pod", "allowed", "role=allowed"]);
    east.kubectl(&["label", "pod", &allowed, "role=allowed"]);
    let clients =
        [(west, "allowed", &*local), (west, "denied", &local), (east, &allowed, EXPORTED), (east, &denied, EXPORTED)];
    let expect = |admitted: [bool; 4]| {
        eventually(TIMEOUT, &format!("the admitted clients to be {admitted:?}"), || {
            let results = clients.map(|(cluster, pod, service)| cluster.try_exec(pod, &["socat", "-T5", "-", service]));
            let is_expected = results.iter().zip(admitted).all(|(result, admitted)| match result {
                Ok(reply) => admitted && reply.starts_with("web-"),
                Err(error) => !admitted && error.contains("timed out"),
            });
            Ok(if is_expected { Progress::Done(()) } else { Progress::Missing(format!("{results:?}")) })
        })
        .unwrap();
    };
    expect([true; 4]);
    let peer = json!({
        "namespaceSelector": { "matchExpressions": [{ "key": "meshwork/cluster", "operator": "Exists" }] },
        "podSelector": { "matchLabels": { "role": "allowed" } },
    });
    west.apply(&json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "web" },
        "spec": { "podSelector": { "matchLabels": { "app": "web" } }, "ingress": [{ "from": [peer] }] },
    }));
    expect([true, false, true, false]);
    west.kubectl(&["delete", "networkpolicy/web", "pod/allowed", "pod/denied"]);
}

/// A plain host joins by invitation, attaches a namespace, pings the given addresses and connects to a Service by name.
/// It leaves when a file appears.
const PLAIN_HOST: &str = r#"
meshctl join "$1" --cluster edge
meshctl status --wait >/dev/null
ip netns add box
meshctl attach box
echo "box at $(ip -n box -4 -o address show eth0 | tr -s ' ' | cut -d' ' -f4 | cut -d/ -f1)"
for to in "${@:3}"; do until ip netns exec box ping -n -c1 -W2 $to >/dev/null; do sleep 0.1; done; done
until socat -T5 - TCP:web.default.svc.clusterset.local:80,connect-timeout=2 2>/dev/null | grep ^web; do sleep 0.1; done
echo arrived
while ! [ -e "$2" ]; do sleep 0.1; done
meshctl leave --timeout 30
echo left
"#;

/// Hosts behind different NAT types and pods of both clusters reach each other.
fn plain_hosts_join(east: &Cluster<'_>, west: &Cluster<'_>, lab: &Lab) {
    let invitation = east.shell(&["kubectl meshwork invite".to_owned()]);
    let pods = [(east, EAST[0]), (west, WEST)].map(|(cluster, host)| (cluster, pod_on(cluster, host)));
    let mut reached: Vec<String> = pods.iter().map(|(_, (_, addresses))| addresses[0].clone()).collect();
    let go = lab.host(WEST).directory().join("go");
    let mut hosts = Vec::new();
    for (number, nat) in PLAIN {
        let started_at = Instant::now();
        let words = [invitation.trim(), go.to_str().unwrap()].into_iter().chain(reached.iter().map(String::as_str));
        let words: Vec<&str> = words.collect();
        let mut host = administer(lab.host(number), "192.0.2.99", PLAIN_HOST, &words).unwrap();
        host.wait_for("arrived\n", TIMEOUT).unwrap();
        took(&format!("a plain host behind {nat:?} NAT joined and reached all others"), started_at.elapsed());
        let address = host.printed().lines().find_map(|line| line.strip_prefix("box at ").map(str::to_owned)).unwrap();
        for (cluster, (pod, _)) in &pods {
            cluster.exec(pod, &["ping", "-n", "-c1", "-w5", &address]);
        }
        reached.push(address);
        hosts.push(host);
    }
    assert_eq!(clusters(lab.host(WEST)).len(), 3);
    fs::write(&go, "").unwrap();
    hosts.iter_mut().for_each(|host| host.wait_for("left\n", TIMEOUT).unwrap());
}

/// New pods of the second cluster reach pods of the first during its outage.
fn the_first_api_server_is_down(east: &mut Cluster<'_>, west: &Cluster<'_>) {
    let addresses = east.pods("app=web").swap_remove(0).1;
    east.api.stop();
    recreate_pods(west);
    let (pod, _) = west.pods("app=web").swap_remove(0);
    addresses.iter().for_each(|address| drop(west.exec(&pod, &["ping", "-n", "-c1", "-w5", address])));
    east.api.resume();
}

fn recreate_pods(cluster: &Cluster<'_>) {
    cluster.kubectl(&["delete", "pod", "-l", "app=web"]);
    // The DaemonSet's status may be stale.
    cluster.wait_for_answers("app=web", 1);
    cluster.kubectl(&["wait", "--for=condition=Ready", "pod", "-l", "app=web", "--timeout=120s"]);
}

/// Both keep working, and neither removes the other's dead nodes: only a node's own cluster may do that.
fn the_clusters_are_partitioned(east: &mut Cluster<'_>, west: &Cluster<'_>, lab: &Lab) {
    let [stays, other] = [EAST[0], WEST].map(|number| lab.host(number));
    let before = owned(stays);
    east.switch_off(EAST[1]);
    lab.partition(&[&EAST, &[WEST]]).unwrap();
    for (host, lost) in [(other, "h1"), (other, "h2"), (stays, "h3"), (stays, "h2")] {
        wait_for(host, lost, &[Some(PeerState::Dead)]);
    }
    recreate_pods(west);
    lab.heal().unwrap();
    let healed = Instant::now();
    [(other, "h1"), (stays, "h3")].iter().for_each(|(host, found)| wait_for(host, found, &[Some(PeerState::Alive)]));
    took("partitioned clusters reconnected", healed.elapsed());
    assert_eq!(owned(stays), before, "no blocks move before the Node is deleted");
    reach_each_other(east, west);

    // Healing restarts the dead peer timer, and the target applies after it expires.
    wait_for(stays, "h2", &[Some(PeerState::Dead)]);
    // The heir may spread the blocks at once, so its own share need not grow.
    let owners = || stays.get::<Ipam>("/v1/ipam").unwrap().peers.into_iter().map(|peer| (peer.nickname, peer.owned));
    let survivors = || owners().filter(|(name, _)| name != "h2").map(|(_, owned)| owned).sum::<u64>();
    let total: u64 = owners().map(|(_, owned)| owned).sum();
    assert!(survivors() < total, "h2 owns addresses");
    east.kubectl(&["delete", "node", "h2"]);
    let deleted = Instant::now();
    [other, stays].iter().for_each(|host| wait_for(host, "h2", &[None, Some(PeerState::Removed)]));
    eventually(TIMEOUT, "the survivors to own all addresses", || {
        let view = || format!("{:?} of {total}", Vec::from_iter(owners()));
        Ok(if survivors() == total { Progress::Done(()) } else { Progress::Missing(view()) })
    })
    .unwrap();
    figure(format_args!(
        "h1 owned {before} addresses, and after the removal the owners were {:?}",
        Vec::from_iter(owners())
    ));
    took_within("a Node's addresses were owned again", deleted.elapsed(), REASSIGNMENT_TARGET);
}

fn wait_for(host: &Host, name: &str, wanted: &[Option<PeerState>]) {
    eventually(TIMEOUT, &format!("{name} to be {wanted:?}"), || {
        let peers = host.get::<Peers>("/v1/peers")?.peers;
        let state = peers.iter().find(|peer| peer.nickname == name).map(|peer| peer.state);
        Ok(if wanted.contains(&state) {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{}: {state:?}", host.number()))
        })
    })
    .unwrap();
}
