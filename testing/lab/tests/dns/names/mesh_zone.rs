//! The mesh zone: records appear and disappear with their pods and nodes, on every host.

use std::time::Duration;

use meshwork_lab::{Lab, Namespace, figure, took_within};

use super::{DEADLINE, SERVER, dig, dig_full, set, wait_for_records};
use crate::support::wait_until;

/// Targets for a new record, and for the removal of a pod's record, to reach every host.
const ADD_TARGET: Duration = Duration::from_millis(500);
const REMOVE_TARGET: Duration = Duration::from_secs(1);

/// A node that is silent for this long is dead and loses its records. Until then they are listed last.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn records_resolve_on_every_host_while_their_owner_exists() {
    let lab = Lab::build("names").unwrap().hosts(3).up().unwrap();
    let [one, two, three] = [1, 2, 3].map(|number| lab.host(number));
    let pods = [one.pod("web").unwrap(), two.pod("db").unwrap()];
    let addresses = pods.each_ref().map(|pod| pod.ipv4().unwrap().to_string());
    let everywhere = [one.namespace(), two.namespace(), three.namespace()];

    wait_for_records(&everywhere, "web.lab.mesh.local", &set(&[&addresses[0]]));
    wait_for_records(&[pods[1].namespace()], "web.lab.mesh.local", &set(&[&addresses[0]]));
    wait_for_records(&everywhere, "db.lab.mesh.local", &set(&[&addresses[1]]));
    one.meshctl(&["dns", "add", "shop", &addresses[0]]).unwrap();
    took_within(
        "record resolved on three hosts",
        wait_for_records(&everywhere, "shop.mesh.local", &set(&[&addresses[0]])),
        ADD_TARGET,
    );
    // A second address for the name, added on h3 for a pod of h2.
    three.meshctl(&["dns", "add", "shop", &addresses[1]]).unwrap();
    wait_for_records(&everywhere, "shop.mesh.local", &set(&[&addresses[0], &addresses[1]]));
    let first = |_| dig_full(one.namespace(), SERVER, &["+noall", "+answer", "+short", "shop.mesh.local"]);
    let firsts: Vec<String> = (0..6).map(first).map(|response| response.lines().next().unwrap().to_owned()).collect();
    assert!(addresses.iter().all(|address| firsts.contains(address)), "the records rotate: {firsts:?}");

    cname_txt_and_srv_records_resolve(&lab);
    clients_need_no_configuration(&lab, &addresses[0]);

    // Static records survive a restart.
    one.kill().unwrap();
    one.start().unwrap();
    lab.wait_until_ready(DEADLINE).unwrap();
    wait_for_records(&everywhere, "shop.mesh.local", &set(&[&addresses[0], &addresses[1]]));

    let [web, _] = pods;
    web.detach().unwrap();
    took_within(
        "record removed with its pod",
        wait_for_records(&everywhere, "shop.mesh.local", &set(&[&addresses[1]])),
        REMOVE_TARGET,
    );
    wait_for_records(&everywhere, "web.lab.mesh.local", &set(&[]));
    assert!(!one.meshctl(&["dns"]).unwrap().contains(&addresses[0]), "nothing is left of it");

    // A partitioned host keeps its own records. The others drop them once it is declared dead.
    lab.partition(&[&[1, 3], &[2]]).unwrap();
    let gone = wait_for_records(&[one.namespace(), three.namespace()], "db.lab.mesh.local", &set(&[]));
    assert!(gone > DEAD_PEER_TIMEOUT - Duration::from_secs(5), "dropped before the host was dead: {gone:?}");
    assert_eq!(dig(two.namespace(), SERVER, &["db.lab.mesh.local"]), set(&[&addresses[1]]));
    lab.heal().unwrap();
    let back = wait_for_records(&everywhere, "db.lab.mesh.local", &set(&[&addresses[1]]));
    figure(format_args!("a partitioned host's records expired after {gone:.1?} and returned {back:.2?} after healing"));
}

fn cname_txt_and_srv_records_resolve(lab: &Lab) {
    let (here, there) = (lab.host(1), lab.host(2));
    here.meshctl(&["dns", "add", "www", "shop", "--type", "cname"]).unwrap();
    here.meshctl(&["dns", "add", "note", "hello \"mesh\"", "--type", "txt"]).unwrap();
    here.meshctl(&["dns", "add", "_http._tcp", "1 2 80 shop", "--type", "srv", "--ttl", "9"]).unwrap();
    let places = [there.namespace()];
    for query in [["note.mesh.local", "txt"], ["_http._tcp.mesh.local", "srv"]] {
        wait_until("the record on h2", || !dig(places[0], SERVER, &query).is_empty());
    }
    wait_for_records(
        &places,
        "www.mesh.local",
        &(&dig(here.namespace(), SERVER, &["shop.mesh.local"]) | &set(&["shop.mesh.local."])),
    );
    assert_eq!(dig(places[0], SERVER, &["note.mesh.local", "txt"]), set(&["\"hello \\\"mesh\\\"\""]));
    let srv = dig_full(places[0], SERVER, &["_http._tcp.mesh.local", "srv"]);
    assert!(srv.contains("9\tIN\tSRV\t1 2 80 shop.mesh.local.") && srv.contains("ADDITIONAL: 3"), "{srv}");
    here.meshctl(&["dns", "remove", "www"]).unwrap();
    wait_for_records(&places, "www.mesh.local", &set(&[]));
    let refused = here.meshctl(&["dns", "add", "nobody", "10.32.77.7"]).unwrap_err().to_string();
    assert!(refused.contains("no pod or node has the address 10.32.77.7"), "{refused}");
}

/// A manually attached namespace resolves mesh names, including short ones, without configuration.
fn clients_need_no_configuration(lab: &Lab, address: &str) {
    let host = lab.host(3);
    let name = format!("{}-byhand", host.namespace().name());
    host.exec(["ip", "netns", "add", &name]).unwrap();
    host.meshctl(&["attach", &name, "--pod", "byhand"]).unwrap();
    let resolve =
        |word: &str| host.exec(["ip", "netns", "exec", &name, "getent", "ahostsv4", word]).unwrap_or_default();
    assert!(resolve("shop").contains(address) && resolve("web.lab").contains(address), "{}", resolve("shop"));
    wait_until("the pod's record", || !dig(host.namespace(), SERVER, &["byhand.default.mesh.local"]).is_empty());
    wait_for_records(
        &[lab.host(1).namespace()],
        "byhand.mesh.local",
        &dig(host.namespace(), SERVER, &["byhand.default.mesh.local"]),
    );
    host.meshctl(&["detach", &name]).unwrap();
    assert!(!std::path::Path::new("/etc/netns").join(&name).exists());
    host.exec(["ip", "netns", "delete", &name]).unwrap();
}

#[test]
fn large_responses_use_tcp_and_connections_are_limited_per_client() {
    let lab = Lab::build("nameslong").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let addresses: Vec<String> = (1..=150).map(|last| format!("192.0.2.{last}")).collect();
    addresses.iter().for_each(|address| drop(host.meshctl(&["dns", "add", "many", address]).unwrap()));
    let response = dig_full(host.namespace(), SERVER, &["many.mesh.local", "+ignore"]);
    assert!(
        response.contains("flags: qr aa tc rd ra") && response.contains("192.0.2."),
        "as many as a datagram takes: {response}"
    );
    let all = addresses.iter().cloned().collect();
    wait_for_records(&[host.namespace()], "many.mesh.local", &all);

    let pod = host.pod("greedy").unwrap();
    let greedy = hold_connections(pod.namespace());
    assert_eq!(dig(pod.namespace(), SERVER, &["many.mesh.local", "+tcp"]), set(&[]), "the client is over its limit");
    assert_eq!(dig(host.namespace(), SERVER, &["many.mesh.local", "+tcp"]), all, "other clients are served");
    drop(greedy);
}

/// Opens more connections than one client is allowed.
fn hold_connections(place: &Namespace) -> Vec<std::net::TcpStream> {
    let connect = || (0..40).map(|_| std::net::TcpStream::connect((SERVER, 53))).collect::<Result<Vec<_>, _>>();
    place.run(connect).unwrap().unwrap()
}
