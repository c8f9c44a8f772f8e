use super::*;
use crate::config::Settings;
use crate::testing::Fixture;

const LAN: &str = "172.30.1.0/24";

fn fixture(directory: &tempfile::TempDir) -> Fixture {
    Fixture::new(&["--socket", directory.path().join("meshd.sock").to_str().unwrap()])
}

fn start(net: &mut Fixture, settings: &str) -> Subnets {
    let settings = meshwork_settings::from_toml::<Settings>(settings).unwrap().host.subnets;
    Subnets::new(net.now, &mut net.mesh.writer(), settings, MeshPorts::default())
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
    let mut subnets = start(&mut net, "");
    let peer = advertise(&mut net, 2, LAN.parse::<IpNet>().unwrap().subnets(32).unwrap().collect());
    assert!(!subnets.reload(&net.mesh, peer) && subnets.update(net.now, &net.mesh, |_| None).is_none());
    assert!(subnets.poll_timeout().is_none() && Advertisement::of(&net.mesh, net.mesh.me()).is_none());
    assert_eq!(subnets.report(&net.mesh, Vec::new).routes.len(), MAX_ROUTE_ENTRIES);
}

#[test]
fn the_previous_choice_lasts_until_gossip_has_synchronised() {
    let (directory, settings) = (tempfile::tempdir().unwrap(), format!("accept-route = '{LAN}@cluster:default'"));
    let mut net = fixture(&directory);
    let (mut subnets, peer) = (start(&mut net, &settings), advertise(&mut net, 2, vec![LAN.parse().unwrap()]));
    assert!(subnets.reload(&net.mesh, peer));
    let before = subnets.update(net.now, &net.mesh, |_| None).unwrap();
    assert_eq!(Vec::from_iter(before.routes.values()), [&peer]);

    let mut net = fixture(&directory);
    let mut subnets = start(&mut net, &settings);
    assert_eq!(subnets.update(net.now, &net.mesh, |_| None).unwrap(), before);
    net.join(2, &[]);
    net.mesh.neighbour_synced();
    let after = subnets.update(net.now, &net.mesh, |_| None).unwrap();
    assert!(after.routes.is_empty() && after.accepted == before.accepted, "the range stays closed");
    assert!(subnets.faults(&net.mesh, Vec::new)[0].contains("no accepted member advertises it"));
}

#[test]
fn pod_ranges_are_never_forwarded_and_a_second_advertiser_is_no_conflict() {
    let directory = tempfile::tempdir().unwrap();
    let mut net = fixture(&directory);
    let mut subnets = start(&mut net, &format!("advertise-route = ['{LAN}', '10.32.0.0/11']\naccept-route = '{LAN}'"));
    let peer = advertise(&mut net, 2, vec![LAN.parse().unwrap()]);
    subnets.reload(&net.mesh, peer);
    let traffic = subnets.update(net.now, &net.mesh, |_| None).unwrap();
    assert_eq!(traffic.advertised, ["10.48.0.0/12", LAN].map(|text| text.parse::<IpNet>().unwrap()));
    assert!(traffic.accepted.is_empty() && traffic.routes.is_empty());
    let faults = subnets.faults(&net.mesh, Vec::new);
    assert!(matches!(&faults[..], [fault] if fault.contains("overlaps the pod range 10.32.0.0/12")), "{faults:?}");
}
