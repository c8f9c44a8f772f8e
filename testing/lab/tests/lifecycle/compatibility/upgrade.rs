//! Upgrades from the released binaries in `MESHWORK_EARLIER`. `make test-upgrade` builds them and runs these tests.

use std::fmt::Debug;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use meshwork_api::client::Client;
use meshwork_api::dns::DnsRecords;
use meshwork_api::model::{ClusterState, Clusters, Ipam, PathKind, Status, StatusReport};
use meshwork_api::service::Services;
use meshwork_api::sidecar::Sidecar;
use meshwork_lab::sequenced::flow_while;
use meshwork_lab::{Binaries, Builder, Host, Lab, Pod, Progress, eventually, figure, switching};
use tempfile::TempDir;

use super::DEADLINE;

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

fn wait_until<T: Debug>(what: &str, observe: impl Fn() -> meshwork_lab::Result<T>, holds: impl Fn(&T) -> bool) {
    eventually(DEADLINE, what, || {
        let found = observe();
        Ok(if found.as_ref().is_ok_and(&holds) { Progress::Done(()) } else { Progress::Missing(format!("{found:?}")) })
    })
    .unwrap();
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
fn a_connectivity_test_only_pings_nodes_with_a_released_daemon_or_controller() {
    let (installations, builder) = Installations::lab("mixedtest", 3);
    [1, 3].into_iter().for_each(|host| installations.upgrade(host));
    let lab = builder.up().unwrap();
    let (host, policies) = (lab.host(3), TempDir::new().unwrap());
    let line = [released("mesh-npc"), "--socket".into(), host.socket(), "--policies".into(), policies.path().into()];
    let _controller = host.namespace().spawn(line, &host.directory().join("mesh-npc.log")).unwrap();
    wait_until("the released controller", || host.meshctl(&["policy"]), |_| true);
    let table = lab.host(1).meshctl(&["connectivity", "test"]).unwrap();
    for expected in ["ok      ping    ping", "h2 (outdated): h2 does not support", "h3 (outdated): mesh-npc is too old"]
    {
        assert!(table.contains(expected), "{expected} in {table}");
    }
    let mut line = lab.host(2).meshctl_line(&["connectivity", "test"]);
    line.push("--sample=1".into());
    assert!(lab.host(2).exec(line).unwrap_err().to_string().contains("this node's meshd is too old"));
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
fn a_pool_is_isolated_from_the_pods_of_a_released_node() {
    let lab = Lab::build("oldpools").unwrap().hosts(3).daemon(1, &released("meshd")).up().unwrap();
    let [old, two, three] = [1, 2, 3].map(|number| lab.host(number));
    let (ordinary, control) = (old.pod("ordinary").unwrap(), two.pod("control").unwrap());
    two.meshctl(&["pool", "create", "db", "10.40.0.0/20", "--isolated"]).unwrap();
    let attach = |host: &Host, name: &str, flags: &[&str]| {
        let path = host.sandbox(name).netns;
        let namespace = path.file_name().unwrap().to_str().unwrap();
        assert!(Command::new("ip").args(["netns", "add", namespace]).status().unwrap().success());
        let printed = host.meshctl(&[&["attach", namespace], flags].concat()).unwrap();
        let addresses: Vec<std::net::IpAddr> = printed.split_whitespace().map(|word| word.parse().unwrap()).collect();
        (host.pod_namespace(name).unwrap(), addresses)
    };
    let replies = |from: &meshwork_lab::Namespace, to: &[std::net::IpAddr]| {
        to.iter().map(|to| meshwork_lab::Ping::to(*to).run(from).unwrap().received).sum::<u32>()
    };
    let [(member, addresses), (other, _)] = [two, three].map(|host| attach(host, "member", &["--pool", "db"]));
    // The released node does not know the pool, so it leases the pool's addresses to ordinary pods.
    let (inside, inside_addresses) = attach(old, "inside", &["--ip", "10.40.15.1"]);
    wait_until("replies within the pool", || Ok(replies(&other, &addresses)), |count| *count == 2);
    for (pod, own) in [(ordinary.namespace(), ordinary.addresses()), (&inside, &inside_addresses[..])] {
        wait_until("replies between ordinary pods", || Ok(replies(pod, control.addresses())), |count| *count == 2);
        assert_eq!((replies(pod, &addresses), replies(&member, own)), (0, 0), "{own:?}");
    }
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

/// With `MESHWORK_RECORD_STATE=FILE` this also archives the state directory, for `crates/state/tests/released/`.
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
    if let Ok(archive) = env::var("MESHWORK_RECORD_STATE") {
        host.exec(["tar", "-czf", &archive, "-C", host.state().to_str().unwrap(), "."]).unwrap();
        println!("{before:#?}");
    }
    installations.upgrade(1);
    host.start().unwrap();
    wait_until("the state before the upgrade", || stored_state(host), |after| *after == before);
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn tokens_work_in_a_mixed_mesh_and_rotation_names_the_released_nodes() {
    let (installations, builder) = Installations::lab("mixedrotate", 3);
    installations.upgrade(1);
    let lab = builder.up().unwrap();
    let (current, pods) = (lab.host(1), [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap()));
    let mut shell = meshwork_lab::administer(lab.host(2), "192.0.2.99", REDEEM, &[&mixed_token(&lab)]).unwrap();
    shell.wait_for("finished\n", DEADLINE).unwrap();

    for command in [&["secret", "rotate"][..], &["peer", "revoke", "h3"]] {
        let refusal = current.meshctl(command).unwrap_err().to_string();
        assert!(refusal.contains("(h2)") && refusal.contains("upgrade"), "{refusal}");
        assert_eq!(refusal.contains("(h3)"), command[0] == "secret", "{refusal}");
    }
    installations.upgrade(2);
    lab.host(2).take_over_with(&[]).unwrap();
    assert_working(&lab, &pods);
    current.meshctl(&["secret", "rotate", "--force", "--timeout", "90"]).unwrap();

    // The node that was cut off catches up once it is upgraded.
    installations.upgrade(3);
    lab.host(3).restart().unwrap();
    assert_working(&lab, &pods);
}

/// The host is in use, so only the exchange is checked.
const REDEEM: &str = r#"printf '0123456789abcdef%s' "$1" | meshd redeem-token | grep -q secret && echo finished"#;

/// A token whose first address leads to a released node.
fn mixed_token(lab: &Lab) -> String {
    let addresses = [3, 1].map(|host| lab.host(host).underlay()[0].to_string()).join(",");
    lab.host(1).meshctl(&["token", "create", "--address", &addresses]).unwrap()
}

#[test]
#[ignore = "needs the released binaries: make test-upgrade"]
fn single_and_floating_addresses_wait_for_the_last_released_node() {
    let (installations, builder) = Installations::lab("mixedfixed", 3);
    [1, 2].into_iter().for_each(|host| installations.upgrade(host));
    let lab = builder.up().unwrap();
    let pods = [1, 2, 3].map(|host| lab.host(host).pod("pod").unwrap());
    let attach = |name: &str, flag: &str, address: &str| {
        let netns = lab.host(2).sandbox(name).netns;
        let netns_name = netns.file_name().unwrap().to_str().unwrap();
        assert!(netns.exists() || Command::new("ip").args(["netns", "add", netns_name]).status().unwrap().success());
        lab.host(2).meshctl(&["attach", netns_name, flag, address])
    };
    let wait_for_replies = |address: &str| {
        wait_until("a reply on h3", || pods[2].ping(address.parse().unwrap()), |replies| replies.received == 1);
    };
    // The first address is in a free block, and the others are next to the seed's own.
    attach("alone", "--ip", "10.32.9.9").unwrap();
    wait_for_replies("10.32.9.9");
    let later = [("beside", "--ip", "10.32.0.9"), ("floating", "--floating-ip", "10.32.0.10")];
    for (name, flag, address) in later {
        let refused = attach(name, flag, address).unwrap_err().to_string();
        assert!(refused.contains("older release"), "{refused}");
    }
    assert_working(&lab, &pods);

    installations.upgrade(3);
    lab.host(3).restart().unwrap();
    for (name, flag, address) in later {
        wait_until("an attachment", || attach(name, flag, address), |_| true);
    }
    wait_for_replies("10.32.0.9");

    installations.install(3, released("meshd"));
    lab.host(3).restart().unwrap();
    let warnings = ["a fixed address or a pool split off", "cannot reach the floating address 10.32.0.10"];
    let warns = |status: &Status| warnings.iter().all(|text| status.reasons.iter().any(|reason| reason.contains(text)));
    wait_until("a warning about the downgraded node", || lab.host(2).get("/v1/status"), warns);
    wait_for_replies("10.32.9.9");
}
