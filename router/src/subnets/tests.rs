use meshwork_api::fault::texts;

use super::*;
use crate::config::Settings;
use crate::testing::Fixture;

const LAN: &str = "172.30.1.0/24";

fn fixture(directory: &tempfile::TempDir) -> Fixture {
    let (state, socket) = (directory.path(), directory.path().join("meshd.sock"));
    Fixture::new(&["--socket", socket.to_str().unwrap(), "--state-dir", state.to_str().unwrap()])
}

fn start(net: &Fixture, settings: &str) -> Subnets {
    let settings = meshwork_settings::from_toml::<Settings>(settings).unwrap().host.subnets;
    Subnets::new(net.now, &net.mesh, settings, MeshPorts::default())
}

fn advertise(net: &mut Fixture, number: u8, prefixes: Vec<IpNet>) -> PeerId {
    let peer = net.join(number, &[]);
    net.publish::<Advertisements>(peer, &(), &Advertisement { prefixes, keeps_source: false });
    peer
}

#[test]
fn a_node_without_settings_keeps_no_state_but_lists_a_bounded_number_of_routes() {
    let directory = tempfile::tempdir().unwrap();
    let mut net = fixture(&directory);
    let mut subnets = start(&net, "");
    let peer = advertise(&mut net, 2, LAN.parse::<IpNet>().unwrap().subnets(32).unwrap().collect());
    assert!(!subnets.reload(&net.mesh, peer) && subnets.update(net.now, &mut net.mesh.writer(), |_| None).is_none());
    assert!(subnets.poll_timeout().is_none() && Published::of(&net.mesh, net.mesh.me()).is_none());
    assert_eq!(subnets.report(&net.mesh, Vec::new).routes.len(), MAX_ROUTE_ENTRIES);
}

#[test]
fn the_previous_choice_lasts_until_gossip_has_synchronised() {
    let (directory, settings) = (tempfile::tempdir().unwrap(), format!("accept-route = '{LAN}@cluster:default'"));
    let mut net = fixture(&directory);
    let (mut subnets, peer) = (start(&net, &settings), advertise(&mut net, 2, vec![LAN.parse().unwrap()]));
    assert!(subnets.reload(&net.mesh, peer));
    let before = subnets.update(net.now, &mut net.mesh.writer(), |_| None).unwrap();
    assert_eq!(Vec::from_iter(before.routes.values()), [&peer]);

    let mut net = fixture(&directory);
    let mut subnets = start(&net, &settings);
    assert_eq!(subnets.update(net.now, &mut net.mesh.writer(), |_| None).unwrap(), before);
    net.join(2, &[]);
    net.mesh.neighbour_synced();
    let after = subnets.update(net.now, &mut net.mesh.writer(), |_| None).unwrap();
    assert!(after.routes.is_empty() && after.accepted == before.accepted, "the range stays closed");
    assert!(texts(&subnets.faults(&net.mesh, Vec::new))[0].contains("no accepted member advertises it"));
}

#[test]
fn pod_ranges_are_never_forwarded_and_a_second_advertiser_is_no_conflict() {
    let directory = tempfile::tempdir().unwrap();
    let mut net = fixture(&directory);
    let mut subnets = start(&net, &format!("advertise-route = ['{LAN}', '10.32.0.0/11']\naccept-route = '{LAN}'"));
    let peer = advertise(&mut net, 2, vec![LAN.parse().unwrap()]);
    subnets.reload(&net.mesh, peer);
    let traffic = subnets.update(net.now, &mut net.mesh.writer(), |_| None).unwrap();
    assert_eq!(traffic.configured, ["10.48.0.0/12", LAN].map(|text| text.parse::<IpNet>().unwrap()));
    assert!(traffic.accepted.is_empty() && traffic.routes.is_empty());
    assert!(traffic.advertised.is_empty(), "nothing is forwarded before the host's routes have been read");
    let mut faults = texts(&subnets.faults(&net.mesh, Vec::new));
    assert_eq!(faults.extract_if(.., |fault| fault.contains("is withdrawn")).count(), 2);
    assert!(matches!(&faults[..], [fault] if fault.contains("overlaps the pod range 10.32.0.0/12")), "{faults:?}");
}

/// The reasons about two advertisers of the LAN, with these site names. An older release publishes none.
fn conflicts(accepted: &str, names: [Option<&str>; 2]) -> Vec<String> {
    let directory = tempfile::tempdir().unwrap();
    let mut net = fixture(&directory);
    let peers = [2, 3].map(|number| advertise(&mut net, number, vec![LAN.parse().unwrap()]));
    let accepted = accepted.replace("ONE", &peers[0].to_string()).replace("OTHER", &peers[1].to_string());
    let mut subnets = start(&net, &format!("accept-route = '{}'", accepted.replace("LAN", LAN)));
    for (peer, name) in peers.into_iter().zip(names) {
        if let Some(name) = name {
            net.publish::<RouteSites>(peer, &(), &Site { name: Some(name.to_owned()), ..Site::default() });
        }
        subnets.reload(&net.mesh, peer);
    }
    subnets.update(net.now, &mut net.mesh.writer(), |_| None);
    texts(&subnets.faults(&net.mesh, Vec::new)).into_iter().filter(|fault| fault.contains("is advertised by")).collect()
}

#[test]
fn two_advertisers_are_reported_unless_they_or_the_accepting_node_declare_a_pair() {
    for (accepted, names, expected) in [
        ("LAN", [None, None], Some("not declared a pair")),
        ("LAN", [None, Some("a")], Some("not declared a pair")),
        ("LAN", [Some("a"), Some("a")], None),
        ("LAN", [Some("a"), Some("b")], Some("two sites")),
        ("LAN@ONE", [Some("a"), Some("b")], None),
        ("LAN@ONE,LAN@OTHER", [None, None], None),
        ("LAN@ONE,LAN@OTHER", [Some("a"), Some("b")], Some("two sites")),
        ("172.30.0.0/16@ONE,172.30.0.0/16@OTHER", [None, None], Some("not declared a pair")),
    ] {
        let found = conflicts(accepted, names);
        assert_eq!(found.len(), usize::from(expected.is_some()), "{accepted} {names:?}: {found:?}");
        assert!(expected.is_none_or(|words| found[0].contains(words)), "{found:?}");
    }
}
