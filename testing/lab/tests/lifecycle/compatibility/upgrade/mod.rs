//! Upgrades from the released binaries in `MESHWORK_EARLIER`. `make test-upgrade` builds them and runs these tests.

mod before_908e1de5;

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs};

use meshwork_api::client::Client;
use meshwork_api::dns::DnsRecords;
use meshwork_api::model::{ClusterState, Clusters, Ipam, PathKind, Status, StatusReport};
use meshwork_api::service::Services;
use meshwork_api::sidecar::Sidecar;
use meshwork_lab::sequenced::flow_while;
use meshwork_lab::{Binaries, Builder, Host, Lab, Pod, figure, switching};
use tempfile::TempDir;

use super::{DEADLINE, wait_until};

/// Datagrams per second in each direction.
const RATE: u64 = 2_000;

fn released(binary: &str) -> PathBuf {
    let directory = env::var_os("MESHWORK_EARLIER").expect("MESHWORK_EARLIER is not set: run `make test-upgrade`");
    Path::new(&directory).join(binary)
}

/// One symbolic link per host to the installed `meshd`, at first the released one.
struct Installations(TempDir);

impl Installations {
    fn lab(name: &str, hosts: u16) -> (Self, Builder) {
        let [old, new] = [released("meshd"), Binaries::find().unwrap().meshd].map(|path| fs::read(path).unwrap());
        assert!(old != new, "MESHWORK_EARLIER holds the current build");
        let installations = Self(TempDir::new().unwrap());
        let builder = (1..=hosts).fold(Lab::build(name).unwrap().hosts(hosts), |builder, host| {
            let link = installations.link(host);
            fs::create_dir(link.parent().unwrap()).unwrap();
            symlink(released("meshd"), &link).unwrap();
            builder.daemon(host, &link)
        });
        (installations, builder)
    }

    fn link(&self, host: u16) -> PathBuf {
        self.0.path().join(format!("{host}/meshd"))
    }

    /// Makes the host's next daemon the current build.
    fn upgrade(&self, host: u16) {
        self.install(host, Binaries::find().unwrap().meshd);
    }

    fn install(&self, host: u16, daemon: PathBuf) {
        fs::remove_file(self.link(host)).unwrap();
        symlink(daemon, self.link(host)).unwrap();
    }
}

/// Every pod reaches every other in both families, and both versions of `meshctl` find every node healthy.
fn assert_working(lab: &Lab, pods: &[Pod]) {
    for from in pods {
        for address in pods.iter().flat_map(Pod::addresses) {
            wait_until(&format!("a reply from {address}"), || from.ping(*address), |replies| replies.received == 1);
        }
    }
    for host in lab.hosts() {
        let mut line = host.meshctl_line(&["status"]);
        wait_until("a healthy node", || host.exec(&line), |_| true);
        line[0] = released("meshctl").into();
        wait_until("a healthy node by the released meshctl", || host.exec(&line), |_| true);
    }
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn released_and_current_nodes_share_a_mesh() {
    // Each version is once the seed, which gives out address blocks and relays for two nodes of the other version.
    for current in [&[1][..], &[2, 3]] {
        let (installations, builder) = Installations::lab("mixed", 3);
        current.iter().for_each(|host| installations.upgrade(*host));
        let lab = builder.up().unwrap();
        let pods = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
        assert_working(&lab, &pods);

        for (server, client) in [(0, 1), (1, 0)] {
            let (host, name) = (&lab.hosts()[server], format!("web{server}"));
            let address = pods[server].ipv4().unwrap().to_string();
            host.meshctl(&["dns", "add", &name, &address]).unwrap();
            host.meshctl(&["service", "offer", &name, "80", "--address", &address]).unwrap();
            let dig = |domain| pods[client].exec(["dig", "@169.254.67.53", "+short", &format!("{name}.{domain}")]);
            wait_until("the DNS record", || dig("mesh.local"), |answer| answer.trim() == address);
            wait_until("the export", || dig("default.svc.clusterset.local"), |answer| answer.starts_with("240."));
        }

        lab.cut(2, 3).unwrap();
        assert_working(&lab, &pods);
    }
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn a_confined_controller_enforces_policy_before_its_daemon_is_upgraded() {
    const DENY_ALL: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: all, namespace: lab}, \
        spec: {podSelector: {}, policyTypes: [Ingress]}}";
    let (installations, builder) = Installations::lab("oldsocket", 1);
    let lab = builder.flags(1, &["--policy-wait", "closed"]).up().unwrap();
    let (host, binaries, policies) = (lab.host(1), Binaries::find().unwrap(), TempDir::new().unwrap());
    let socket = Sidecar::Policy.socket(&host.socket());
    let link =
        || host.exec([binaries.mesh_cluster.clone(), "link-socket".into(), "--socket".into(), host.socket()]).unwrap();
    let export = || Client::new(&socket).raw_request("POST", "/v1/secret/export", b"{}").map(|(status, _)| status).ok();
    assert_eq!(export(), None);
    link();
    let manifest = policies.path().join("all.yaml");
    fs::write(&manifest, DENY_ALL).unwrap();
    let line =
        [binaries.mesh_npc.clone(), "--socket".into(), socket.clone(), "--policies".into(), policies.path().into()];
    let _controller = host.namespace().spawn(line, &host.directory().join("mesh-npc.log")).unwrap();
    // A pod attaches only once the controller has reported its rules.
    let [db, web] = ["db", "web"].map(|name| host.pod(name).unwrap());
    let replies = || Ok(web.ping(db.ipv4().unwrap())?.received);
    assert_eq!(replies().unwrap(), 0);
    fs::remove_file(&manifest).unwrap();
    wait_until("the policy to be lifted", replies, |count| *count == 1);
    fs::write(&manifest, DENY_ALL).unwrap();
    wait_until("the policy to apply again", replies, |count| *count == 0);

    installations.upgrade(1);
    host.take_over().unwrap();
    wait_until("the restricted socket", || Ok(export()), |status| *status == Some(403));
    assert_eq!(host.pod("new").unwrap().ping(db.ipv4().unwrap()).unwrap().received, 0);
    fs::remove_file(&socket).unwrap();
    link();
    assert_eq!(export(), None, "a controller that deletes its socket does not get the full one");
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn the_default_of_remote_diagnostics_follows_the_first_installation_through_a_rollback() {
    let (installations, builder) = Installations::lab("olddiag", 2);
    installations.upgrade(2);
    let lab = builder.environment(2, "MESHD_CLUSTER", "edge").up().unwrap();
    let [upgraded, new] = [1, 2].map(|host| lab.host(host));
    for daemon in [Binaries::find().unwrap().meshd, released("meshd"), Binaries::find().unwrap().meshd] {
        for host in [1, 2] {
            installations.install(host, daemon.clone());
            lab.host(host).restart().unwrap();
        }
        lab.wait_until_ready(DEADLINE).unwrap();
    }
    wait_until("the flows of the upgraded node", || new.meshctl(&["flows", "--node", "h1"]), |_| true);
    let refusal = || Ok(upgraded.meshctl(&["flows", "--node", "h2"]).map_err(|error| error.to_string()));
    wait_until("a refusal", refusal, |read| {
        read.as_ref().is_err_and(|text| text.contains("--remote-diagnostics=cluster"))
    });
    let warns = |host: &Host| {
        let warnings = host.get::<StatusReport>("/v1/status").unwrap().warnings;
        warnings.iter().any(|warning| warning.contains("--remote-diagnostics"))
    };
    assert_eq!([upgraded, new].map(warns), [true, false]);
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn a_released_node_relays_a_subnet_route_and_ignores_it() {
    let (installations, builder) = Installations::lab("mixedsubnet", 3);
    [2, 3].into_iter().for_each(|host| installations.upgrade(host));
    let (subnet, address) = ("172.30.1.0/24", [172, 30, 1, 2].into());
    let builder = builder.flags(2, &["--advertise-route", subnet]).flags(3, &["--accept-route", subnet]);
    let mut lab = builder.without_daemons().unwrap();
    lab.host(2).exec(["ip", "address", "add", "172.30.1.2/32", "dev", "lo"]).unwrap();
    lab.cut(2, 3).unwrap();
    lab.start().unwrap();
    let pods = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
    assert_working(&lab, &pods);
    wait_until("a reply from the subnet", || pods[2].ping(address), |replies| replies.received == 1);
    assert_eq!(pods[0].ping(address).unwrap().received, 0);
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn a_released_node_helps_to_confirm_a_rebooted_one_and_to_remove_a_dead_one() {
    let (installations, builder) = Installations::lab("mixedcut", 3);
    let lab = builder.up().unwrap();
    for host in lab.hosts() {
        wait_until("two witnesses", || host.get::<Ipam>("/v1/ipam"), |ipam| ipam.witnesses.len() == 2);
    }
    installations.upgrade(2);
    [3, 2].into_iter().for_each(|host| lab.reboot(host).unwrap());
    let node = lab.host(2);
    node.start().unwrap();
    wait_until(
        "confirmed blocks",
        || node.get::<Status>("/v1/status"),
        |status| status.ready && !status.ipam.reason.contains("warning"),
    );
    let pods = [1, 2].map(|host| lab.host(host).pod("pod").unwrap());
    wait_until("a reply", || pods[0].ping(pods[1].ipv4()?), |replies| replies.received == 1);
    node.meshctl(&["peer", "remove", "h3", "--wait", "--timeout", "60"]).unwrap();
    wait_until("two owners", || lab.host(1).get::<Ipam>("/v1/ipam"), |ipam| ipam.peers.len() == 2);
}

fn rolling_takeover(name: &str, flags: &[&str], path: PathKind) {
    let (installations, builder) = Installations::lab(name, 2);
    let lab = builder.flags(1, flags).flags(2, flags).up().unwrap();
    let pods = [1, 2].map(|host| lab.host(host).pod("pod").unwrap());
    for host in lab.hosts() {
        // On a busy machine the default queue overflows with or without a takeover.
        host.exec(["ip", "link", "set", "meshwork0", "txqueuelen", "20000"]).unwrap();
    }
    let wait_for_path = || {
        switching::wait_for(lab.host(1), lab.host(2), &pods[1], path)?;
        switching::wait_for(lab.host(2), lab.host(1), &pods[0], path)
    };
    wait_for_path().unwrap();
    let current = Binaries::find().unwrap().meshd;
    // The last step is a rollback.
    for (number, daemon) in [(1, current.clone()), (2, current), (1, released("meshd"))] {
        let host = lab.host(number);
        // An upgraded node spreads its free blocks, so only the rest of its state stays the same.
        let before = state_without_blocks(host).unwrap();
        installations.install(number, daemon);
        let take_over = || {
            host.take_over()?;
            lab.wait_until_ready(DEADLINE)?;
            wait_for_path()
        };
        let with_return_traffic = || flow_while((&pods[1], &pods[0]), RATE, take_over);
        let (udp, tcp, (udp_back, tcp_back, ())) = flow_while((&pods[0], &pods[1]), RATE, with_return_traffic).unwrap();
        for flow in [&udp, &tcp, &udp_back, &tcp_back] {
            assert!(flow.sent > 0 && (flow.lost, flow.doubled) == (0, 0), "takeover on h{number}: {flow:?}");
        }
        figure(format!("takeover on h{number} on a {path:?} path: 0 of {} datagrams lost", udp.sent + udp_back.sent));
        wait_until("the state before the upgrade", || state_without_blocks(host), |after| *after == before);
        assert_working(&lab, &pods);
    }
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn a_takeover_from_the_release_loses_no_encrypted_packet() {
    rolling_takeover("upgrade", &[], PathKind::Direct);
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn a_takeover_from_the_release_loses_no_vxlan_packet() {
    rolling_takeover("upgradevxlan", &["--encryption", "off"], PathKind::Vxlan);
}

/// What the API reports of a node's database.
fn stored_state(host: &Host) -> meshwork_lab::Result<Vec<String>> {
    let (mut state, Ipam { peers, .. }) = (state_without_blocks(host)?, host.get("/v1/ipam")?);
    state.extend(peers.iter().filter(|owner| owner.owned > 0).map(|owner| format!("{} {:?}", owner.id, owner.parts)));
    state.sort();
    Ok(state)
}

fn state_without_blocks(host: &Host) -> meshwork_lab::Result<Vec<String>> {
    let Status { peer, overlay, exposed, .. } = host.get("/v1/status")?;
    let Ipam { leases, .. } = host.get("/v1/ipam")?;
    let DnsRecords { entries, .. } = host.get("/v1/dns")?;
    let Services { services, .. } = host.get("/v1/services")?;
    let Clusters { clusters, .. } = host.get("/v1/clusters")?;
    let mut state = vec![format!("{peer:?} {overlay:?} exposed: {exposed}")];
    state.extend(leases.iter().map(|lease| format!("{} {:?} {:?}", lease.sandbox, lease.pod, lease.addresses)));
    state.extend(entries.iter().filter(|entry| entry.given).map(|entry| format!("{entry:?}")));
    state.extend(services.iter().map(|service| format!("{service:?}")));
    let revoked = clusters.iter().filter(|cluster| cluster.state == ClusterState::CutOff);
    state.extend(revoked.map(|cluster| format!("revoked: {}", cluster.name)));
    state.sort();
    Ok(state)
}

/// Writes to every table of the database.
fn populate(host: &Host) -> [Pod; 2] {
    let [web, db, deleted] = ["web", "db", "deleted"].map(|name| host.pod(name).unwrap());
    deleted.detach().unwrap();
    let export = format!("service offer web.shop 80:8080 53:5353/udp --address {}", web.ipv4().unwrap());
    let commands = ["dns add printer 192.0.2.9 --ttl 120", "dns add www printer.mesh.local --type cname", "expose"];
    for command in commands.into_iter().chain([&export, "connect 198.18.0.99", "cluster remove b"]) {
        host.meshctl(&command.split(' ').collect::<Vec<_>>()).unwrap();
    }
    [web, db]
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn the_state_of_a_killed_release_is_restored_whole() {
    let (installations, builder) = Installations::lab("upgradestate", 3);
    let (secret, secret_file) = ("2b".repeat(32), installations.0.path().join("secret"));
    fs::write(&secret_file, &secret).unwrap();
    let admit = ["--cluster-secret", &format!("b={}", secret_file.display())];
    let lab = builder.flags(1, &admit).flags(2, &admit).flags(3, &["--cluster", "b"]).secret(3, &secret).up().unwrap();
    let host = lab.host(1);
    let _pods = populate(host);
    let before = stored_state(host).unwrap();
    for expected in ["printer", "web", "shop", "revoked: b"] {
        assert!(before.iter().any(|item| item.contains(expected)), "{expected} is not in {before:#?}");
    }

    // With its peers down, the node has only its disk to restore from.
    lab.hosts().iter().for_each(|host| host.kill().unwrap());
    installations.upgrade(1);
    host.start().unwrap();
    wait_until("the state before the upgrade", || stored_state(host), |after| *after == before);
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn a_released_node_relays_more_names_than_it_can_read_and_is_reported_until_it_is_upgraded() {
    let (installations, builder) = Installations::lab("mixedsize", 3);
    [2, 3].into_iter().for_each(|host| installations.upgrade(host));
    let lab = builder.up().unwrap();
    let pods = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
    lab.cut(2, 3).unwrap();
    let add = |number: usize| {
        let record = serde_json::json!({ "name": format!("note{number}"), "type": "TXT", "data": "x".repeat(1000) });
        lab.host(2).api().post::<_, serde_json::Value>("/v1/dns/add", &record).unwrap();
    };
    let wait_for_notes = |host, counts: std::ops::RangeInclusive<usize>| {
        let notes = |all: DnsRecords| serde_json::json!(all).to_string().matches("\"note").count();
        wait_until("the records", || lab.host(host).get("/v1/dns").map(notes), |count| counts.contains(count));
    };
    (0..40).for_each(add);
    wait_for_notes(1, 40..=40);
    assert_working(&lab, &pods);

    (40..150).for_each(add);
    wait_for_notes(3, 150..=150);
    wait_for_notes(1, 55..=64);
    let names_h1 = |status: &Status| status.reasons.iter().any(|it| it.contains("(h1) runs an older release"));
    wait_until("a fault", || lab.host(2).get("/v1/status"), names_h1);
    let refusal = (0..65).find_map(|number| lab.host(2).meshctl(&["pool", "create", &format!("p{number}")]).err());
    assert!(refusal.unwrap().to_string().contains("serves 64 pools"));

    installations.upgrade(1);
    lab.host(1).take_over().unwrap();
    wait_for_notes(1, 150..=150);
    assert_working(&lab, &pods);
    lab.host(2).meshctl(&["pool", "create", "p64"]).unwrap();
}
