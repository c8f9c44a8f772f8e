//! Who reaches the announced pods, and what stays encrypted.

use std::fs;
use std::time::Duration;

use meshwork_api::model::Status;
use meshwork_lab::{Ping, Pod};

use super::{meshctl, reachable_pod, start};
use crate::racks::{CLIENT, PORT, Racks, STRANGER, exchange, outside_addresses, sh, wait_for_text, words};
use crate::support::{wait_for_ping, wait_until, wait_until_healthy};

#[test]
fn only_permitted_machines_reach_pods_and_pod_traffic_stays_encrypted() {
    let (racks, flags) = start("bgpaccess", &[1, 2], &[]);
    let (h1, h2) = (racks.lab.host(1), racks.lab.host(2));
    let pods = [1, 2].map(|host| reachable_pod(&racks, host));
    pods.iter().for_each(|pod| assert_blocked(&racks, STRANGER, pod));
    wait_until("counted drops", || h2.get::<Status>("/v1/status").unwrap().drops.get("outside_source") >= Some(&2));
    let own = wait_until_healthy(h1).overlay[0];
    let pings = |number| {
        let source = outside_addresses(number)[0].to_string();
        racks.outside.exec(["ping", "-c1", "-W1", "-I", &source, &own.to_string()]).is_ok()
    };
    wait_until("a reply from the node's overlay address", || pings(CLIENT));
    assert!(!pings(STRANGER));
    traces_name_the_cause(&racks, &pods[1]);

    h1.meshctl(&["expose"]).unwrap();
    assert_blocked(&racks, STRANGER, &pods[0]);
    h1.meshctl(&["hide"]).unwrap();

    // This flag keeps its meaning: the pod sees the node.
    h1.take_over_with(&[&words(&flags)[..], &["--allow-source", "192.0.2.0/24"]].concat()).unwrap();
    let address = pods[0].ipv4().unwrap();
    wait_until("SNAT", || racks.exchange(STRANGER, address, pods[0].namespace()) == Some((own, true)));
    racks.wait_for_client(address, pods[0].namespace());

    // The paused daemon cannot repair its rules.
    h2.pause().unwrap();
    sh(h2.namespace(), "nft flush ruleset");
    assert_blocked(&racks, STRANGER, &pods[1]);
    h2.resume().unwrap();
    pods[1].addresses().iter().for_each(|address| racks.wait_for_client(*address, pods[1].namespace()));

    pod_traffic_stays_encrypted(&racks, &pods);
    policy_sees_the_real_source(&racks, &pods[1]);
}

#[track_caller]
fn assert_blocked(racks: &Racks, number: u16, pod: &Pod) {
    pod.addresses().iter().for_each(|address| assert_eq!(racks.exchange(number, *address, pod.namespace()), None));
}

/// h1 coordinates, and the pod is on h2.
fn traces_name_the_cause(racks: &Racks, pod: &Pod) {
    let h1 = racks.lab.host(1);
    for (family, address) in pod.addresses().iter().enumerate() {
        let [client, stranger] = [CLIENT, STRANGER].map(|number| outside_addresses(number)[family].to_string());
        let pod = address.to_string();
        let reachable = ["is announced to fd19:2::1", "left through eth0, unencrypted", "Result:  reachable"];
        wait_for_text(&reachable, || meshctl(h1, &["trace", &client, &pod]));
        wait_for_text(&["--bgp-allow-unencrypted", "unreachable"], || meshctl(h1, &["trace", &stranger, &pod]));
        wait_for_text(&["outside the mesh through eth0", "Result:  reachable"], || {
            meshctl(h1, &["trace", &pod, &client])
        });
    }
    let refusal = meshctl(h1, &["trace", "192.0.2.10", "198.19.1.1"]);
    assert!(refusal.contains("must lead to a pod") && !refusal.contains("Result:  reachable"), "{refusal}");
}

fn pod_traffic_stays_encrypted(racks: &Racks, [local, remote]: &[Pod; 2]) {
    const SECRET: &str = "must-be-encrypted";
    let h1 = racks.lab.host(1);
    let line = "tcpdump -i h1 -n -l -A --immediate-mode -Z root".split(' ');
    let mut capture = racks.routers[0].spawn(line, &h1.directory().join("capture")).unwrap();
    capture.wait_for("listening on", Duration::from_secs(20)).unwrap();
    let send = |family: usize| {
        let (from, to) = (local.addresses()[family], remote.addresses()[family]);
        exchange((local.namespace(), from), (remote.namespace(), to), SECRET.as_bytes())
    };
    wait_for_ping(local, remote);
    (0..2).for_each(|family| wait_until("an exchange", || send(family) == Some((local.addresses()[family], true))));

    // The routers would deliver these packets if the node let them out.
    h1.kill().unwrap();
    racks.wait_for_client(local.ipv4().unwrap(), local.namespace());
    assert_eq!([0, 1].map(send), [None, None]);
    let bypass = format!("{} via 198.19.1.1", remote.ipv4().unwrap());
    sh(h1.namespace(), &format!("ip route add {bypass}"));
    assert_eq!(send(0), None, "the guard holds without the routes");
    sh(h1.namespace(), &format!("ip route delete {bypass}; nft flush ruleset"));
    assert_eq!([0, 1].map(send), [None, None], "the routes hold without the guard");

    wait_until("the marker in the capture", || {
        Ping::to(outside_addresses(CLIENT)[0]).marked(b"end-of-capture").run(h1.namespace()).unwrap();
        capture.printed().contains("end-of-capture")
    });
    assert!(capture.printed().contains("from-outside") && !capture.printed().contains(SECRET));

    // Nor can an outside machine pose as a pod.
    let spoofed = local.ipv4().unwrap();
    sh(&racks.outside, &format!("ip address add {spoofed}/32 dev lo"));
    let blocked = || racks.lab.host(2).get::<Status>("/v1/status").unwrap().clear_blocked_packets;
    let before = blocked();
    assert_eq!(exchange((&racks.outside, spoofed), (remote.namespace(), remote.ipv4().unwrap()), b"spoofed"), None);
    wait_until("the drop of the spoofed packet", || blocked() > before);
}

fn policy_sees_the_real_source(racks: &Racks, pod: &Pod) {
    let h2 = racks.lab.host(2);
    let directory = h2.directory().join("manifests");
    fs::create_dir(&directory).unwrap();
    let allow = |number| {
        let [v4, v6] = outside_addresses(number);
        let policy = format!(
            "kind: NetworkPolicy\napiVersion: networking.k8s.io/v1\nmetadata: {{name: outside, namespace: lab}}\nspec:\n  \
             podSelector: {{}}\n  ingress:\n  - from: [{{ipBlock: {{cidr: '{v4}/32'}}}}, {{ipBlock: {{cidr: '{v6}/128'}}}}]\n    \
             ports: [{{protocol: UDP, port: {PORT}}}]\n"
        );
        fs::write(directory.join(".new"), policy).unwrap();
        fs::rename(directory.join(".new"), directory.join("outside.yaml")).unwrap();
    };
    allow(CLIENT + 1);
    let _controller = h2.start_policy_controller(&["--policies", directory.to_str().unwrap()]).unwrap();
    let server = format!("{}:{PORT}", pod.ipv4().unwrap());
    wait_for_text(&["network policy denies this ingress"], || meshctl(h2, &["trace", "192.0.2.10", &server, "--udp"]));
    assert_blocked(racks, CLIENT, pod);
    allow(CLIENT);
    pod.addresses().iter().for_each(|address| racks.wait_for_client(*address, pod.namespace()));
}
