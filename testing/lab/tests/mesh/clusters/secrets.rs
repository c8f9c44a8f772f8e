//! Per-cluster secrets: what they authorise, and how a cluster is revoked. Checked with `ping`.

use std::fs;
use std::time::{Duration, Instant};

use meshwork_api::model::{ClusterSecret, ClusterState, Clusters, PeerState, Peers, Status};
use meshwork_lab::{Builder, Host, Lab, Ping, PingStats, Progress, eventually, took, took_within};

use super::{DEADLINE, RANGE_A, RANGE_B, healthy, reach, wait_for_reason};
use crate::support::wait_until;

/// The ping interval during a revocation.
const INTERVAL: Duration = Duration::from_millis(20);
const REQUESTS: u32 = 400;

const SECRET_B: &str = "2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b";
const SECRET_C: &str = "3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c";

/// `h1` and `h2` have the mesh secret, `h3` and `h4` only cluster b's, and `h5` only cluster c's. Cluster b is confined to its
/// range, and c shares that of the mesh.
fn mesh(name: &str) -> Lab {
    let directory = format!("/run/meshlab/{name}");
    let knows = |lab: Builder, host: u16, cluster: &str| {
        let secrets = format!("b={directory}/of-b,c={directory}/of-c");
        let lab = lab.environment(host, "MESHD_CLUSTER_RANGE", "b=10.64.0.0/12,b=fd4d:6573:6878::/48");
        lab.environment(host, "MESHD_CLUSTER", cluster).environment(host, "MESHD_CLUSTER_SECRET", &secrets)
    };
    let lab = Lab::build(name).unwrap().hosts(5);
    let lab = knows(knows(lab, 1, "a"), 2, "a2");
    let range = |lab: Builder, host| lab.secret(host, SECRET_B).environment(host, "MESHD_IPAM_RANGE", RANGE_B);
    let lab = (1..=5).fold(lab, |lab, host| {
        lab.environment(host, "MESHD_OTHER_RANGE", if [3, 4].contains(&host) { RANGE_A } else { RANGE_B })
    });
    let lab =
        range(range(lab, 3), 4).secret(5, SECRET_C).environment(5, "MESHD_CLUSTER", "c").without_daemons().unwrap();
    for (file, secret) in [("of-b", SECRET_B), ("of-c", SECRET_C)] {
        fs::write(format!("{directory}/{file}"), secret).unwrap();
    }
    [1, 2, 5].into_iter().for_each(|host| lab.host(host).start().unwrap());
    lab.host(3).start_with(&["--cluster", "b", "--ipam-init", "seed"]).unwrap();
    lab.host(4).start_with(&["--cluster", "b"]).unwrap();
    lab.hosts().iter().for_each(ready);
    for host in [lab.host(1), lab.host(2)] {
        wait_until("all members in their clusters", || {
            let clusters = host.get::<Clusters>("/v1/clusters").unwrap().clusters;
            clusters.iter().map(|cluster| cluster.members.len()).eq([1, 1, 2, 1])
        });
    }
    lab
}

#[test]
fn a_cluster_secret_admits_nodes_only_to_that_cluster() {
    let lab = mesh("clustersecret");
    let [of_a, of_b, of_c] = [1, 4, 5].map(|host| lab.host(host).pod("pod").unwrap());
    for (from, to) in [(&of_a, &of_b), (&of_b, &of_a), (&of_a, &of_c), (&of_c, &of_a)] {
        reach(from, to);
    }
    let clusters: Clusters = lab.host(2).get("/v1/clusters").unwrap();
    let known = clusters.clusters.iter().map(|cluster| (cluster.name.as_str(), cluster.secret, cluster.members.len()));
    let (mesh, own) = (ClusterSecret::Mesh, ClusterSecret::Own);
    assert_eq!(known.collect::<Vec<_>>(), [("a", mesh, 1), ("a2", mesh, 1), ("b", own, 2), ("c", own, 1)]);

    // A node with b's secret that claims to be in a is refused, and both sides report why.
    lab.host(4).kill().unwrap();
    let started_at = Instant::now();
    lab.host(4).start_with(&["--cluster", "a"]).unwrap();
    for host in [1, 2].map(|number| lab.host(number)) {
        eventually(DEADLINE, "the refusal among peers", || {
            let peers: Peers = host.get("/v1/peers")?;
            let refused = peers.peers.iter().find(|peer| peer.nickname == "h4").map(|peer| peer.refused.clone());
            let reported = refused.as_ref().is_some_and(|reason| reason.contains("secret of cluster b"));
            Ok(if reported { Progress::Done(()) } else { Progress::Missing(format!("{refused:?}")) })
        })
        .unwrap();
    }
    wait_for_reason(lab.host(1), &["secret of cluster b"]);
    eventually(DEADLINE, "the refusal among connections", || {
        let connections = lab.host(4).meshctl(&["connections"])?;
        let reported = connections.contains("restricted to a different cluster");
        Ok(if reported { Progress::Done(()) } else { Progress::Missing(connections) })
    })
    .unwrap();
    took("a member under another cluster's name refused on both sides", started_at.elapsed());
    // The datapath follows the refusal in its next pass, which a busy node delays.
    wait_until("the refused node's traffic to end", || of_a.ping(of_b.ipv4().unwrap()).unwrap().received == 0);
    reach(&of_a, &of_c);
    let pings = Ping::to(of_b.ipv4().unwrap()).count(50).every(INTERVAL);
    assert_eq!(pings.run(of_a.namespace()).unwrap().received, 0, "nothing passes");

    lab.host(4).kill().unwrap();
    lab.host(4).start_with(&["--cluster", "b"]).unwrap();
    reach(&of_a, &of_b);
    reach(&of_b, &of_a);
}

#[test]
fn a_confined_cluster_gets_no_addresses_of_another_range() {
    let file = "/run/meshlab/confined/of-b";
    let lab = Lab::build("confined").unwrap().hosts(2).secret(2, SECRET_B).environment(2, "MESHD_CLUSTER", "b");
    let lab = lab.environment(1, "MESHD_CLUSTER_SECRET", &format!("b={file}")).without_daemons().unwrap();
    fs::write(file, SECRET_B).unwrap();
    let (owner, other) = (lab.host(1), lab.host(2));
    owner.start_with(&["--cluster-range", "b=10.64.0.0/12"]).unwrap();
    other.start().unwrap();
    wait_for_reason(owner, &["h2", "10.32.0.0/12 is not among those of cluster b", "--cluster-range"]);
    // Long enough for several requests for addresses.
    std::thread::sleep(Duration::from_secs(3));
    assert!(other.get::<Status>("/v1/status").unwrap().overlay.is_empty());

    // An installation without the setting keeps working, and is warned.
    owner.kill().unwrap();
    owner.start_with(&[]).unwrap();
    [owner, other].into_iter().for_each(healthy);
    let status = owner.meshctl(&["status"]).unwrap();
    assert!(status.contains("--cluster-range b=CIDR"), "{status}");
}

#[test]
fn a_cluster_is_confined_to_its_first_range_without_a_setting() {
    let file = "/run/meshlab/firstrange/of-b";
    let outside = |lab: Builder, host| {
        lab.environment(host, "MESHD_CLUSTER_SECRET", &format!("b={file}")).environment(
            host,
            "MESHD_OTHER_RANGE",
            RANGE_B,
        )
    };
    let inside = |lab: Builder, host| lab.secret(host, SECRET_B).environment(host, "MESHD_CLUSTER", "b");
    let lab = [1, 4].into_iter().fold(Lab::build("firstrange").unwrap().hosts(4), outside);
    let lab = [2, 3].into_iter().fold(lab, inside).without_daemons().unwrap();
    fs::write(file, SECRET_B).unwrap();
    let [owner, first, intruder, newcomer] = [1, 2, 3, 4].map(|host| lab.host(host));
    let warns = || owner.meshctl(&["status"]).is_ok_and(|status| status.contains("--cluster-range b=CIDR"));
    owner.start().unwrap();
    wait_until("the warning", warns);
    first.start_with(&["--ipam-range", RANGE_B, "--other-range", RANGE_A, "--ipam-init", "seed"]).unwrap();
    [owner, first].into_iter().for_each(healthy);
    wait_until("the end of the warning", || !warns());
    reach(&owner.pod("a").unwrap(), &first.pod("b").unwrap());

    // Neither the restarted node nor the new one sees the cluster in its own range again.
    first.stop().unwrap();
    owner.stop().unwrap();
    owner.start().unwrap();
    intruder.start().unwrap();
    newcomer.start().unwrap();
    for host in [owner, newcomer] {
        wait_for_reason(host, &["h3", "10.32.0.0/12 is not among those of cluster b"]);
    }
    wait_for_reason(intruder, &["h1", "refuses this node", "(10.64.0.0/12); correct --ipam-range"]);
    assert!(intruder.get::<Status>("/v1/status").unwrap().overlay.is_empty());
}

#[test]
fn revoking_a_cluster_does_not_affect_other_clusters() {
    let lab = mesh("cutoff");
    let [of_a, of_b, of_c] = [1, 3, 5].map(|host| lab.host(host).pod("pod").unwrap());
    [&of_b, &of_c].into_iter().for_each(|to| reach(&of_a, to));
    let shared = lab.host(1).meshctl(&["cluster", "remove", "a2"]).unwrap_err().to_string();
    assert!(shared.contains("secret generate"), "it knows the mesh's own secret: {shared}");

    let (answers, took_out) = std::thread::scope(|scope| {
        let pings = scope.spawn(|| {
            let asks = Ping::to(of_c.ipv4().unwrap()).count(REQUESTS).every(INTERVAL);
            asks.run(of_a.namespace()).unwrap()
        });
        let removal = scope.spawn(|| lab.host(2).meshctl(&["cluster", "remove", "b"]).unwrap());
        let started_at = Instant::now();
        eventually(DEADLINE, "silence of the other cluster", || {
            let answers: PingStats = of_a.ping(of_b.ipv4().unwrap())?;
            Ok(if answers.received == 0 { Progress::Done(()) } else { Progress::Missing("none".into()) })
        })
        .unwrap();
        took_within("revoked cluster disconnected", started_at.elapsed(), Duration::from_secs(5));
        (pings.join().unwrap(), removal.join().unwrap())
    });
    assert_eq!(answers.received, REQUESTS, "the third cluster did not notice");
    assert!(took_out.contains("removed 0 peers"), "its range goes with it: {took_out}");
    wait_for_reason(lab.host(3), &["removed from the mesh"]);

    // The revocation survives a restart and can be undone.
    lab.host(1).restart().unwrap();
    ready(lab.host(1));
    let clusters: Clusters = lab.host(1).get("/v1/clusters").unwrap();
    let state = clusters.clusters.iter().find(|cluster| cluster.name == "b").map(|cluster| cluster.state);
    assert_eq!(state, Some(ClusterState::CutOff));
    assert_eq!(of_a.ping(of_b.ipv4().unwrap()).unwrap().received, 0);
    lab.host(1).meshctl(&["cluster", "admit", "b"]).unwrap();
    let started_at = Instant::now();
    let fresh = lab.host(4).pod("fresh").unwrap();
    reach(&of_a, &fresh);
    reach(&fresh, &of_a);
    took("cluster readmitted", started_at.elapsed());

    // A revoked cluster's blocks in a shared range return to the others.
    let took_out = lab.host(2).meshctl(&["cluster", "remove", "c"]).unwrap();
    assert!(took_out.contains("removed 1 peer ") && !took_out.contains(" 0 addresses"), "{took_out}");
    eventually(DEADLINE, "the member counted as removed", || {
        let peers: Peers = lab.host(1).get("/v1/peers")?;
        let state = peers.peers.iter().find(|peer| peer.nickname == "h5").map(|peer| peer.state);
        Ok(if state == Some(PeerState::Removed) { Progress::Done(()) } else { Progress::Missing(format!("{state:?}")) })
    })
    .unwrap();
    reach(&of_a, &fresh);
}

#[test]
fn a_node_that_accepts_a_cluster_secret_later_exchanges_all_records() {
    let file = "/run/meshlab/latesecret/of-b";
    let accepts = format!("b={file}");
    let lab = Lab::build("latesecret").unwrap().hosts(3).secret(3, SECRET_B).environment(3, "MESHD_CLUSTER", "b");
    let lab = lab.environment(1, "MESHD_CLUSTER_SECRET", &accepts).without_daemons().unwrap();
    fs::write(file, SECRET_B).unwrap();
    lab.hosts().iter().for_each(|host| host.start().unwrap());
    let (late, other) = (lab.host(2), lab.host(3));
    wait_for_reason(late, &["h3", "no secret in common", "--cluster-secret"]);
    wait_for_reason(other, &["h2", "no secret in common"]);
    late.take_over_with(&["--cluster-secret", &accepts]).unwrap();
    [late, other].into_iter().for_each(healthy);
    for (host, name) in [(other, "h2.node.mesh.local"), (late, "h3.node.mesh.local")] {
        eventually(DEADLINE, name, || {
            let found = host.meshctl(&["dns", "lookup", name]);
            Ok(found.map_or_else(|error| Progress::Missing(error.to_string()), |_| Progress::Done(())))
        })
        .unwrap();
    }
}

fn ready(host: &Host) {
    eventually(DEADLINE, &format!("{} to be ready", host.number()), || {
        let Ok(Status { ready, reasons, .. }) = host.get("/v1/status") else {
            return Ok(Progress::Missing(host.log_tail()));
        };
        Ok(if ready { Progress::Done(()) } else { Progress::Missing(format!("{reasons:?}")) })
    })
    .unwrap();
}
