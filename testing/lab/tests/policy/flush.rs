//! Policy stays closed while nftables.service restarts, which flushes the ruleset twice.

use std::io::{Read, Write};
use std::net::UdpSocket;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use meshwork_lab::{Host, Lab, Progress, eventually};

use super::manifests::{DB_FROM_WEB, Manifests};
use super::{DEADLINE, PORT, connect, enforces, listen, reaches, wait_for_connections};

pub(super) fn wait_for_rules(host: &Host, names: &[&str]) {
    eventually(DEADLINE, "the rules", || {
        let ruleset = host.exec(["nft", "list", "ruleset"]).unwrap_or_default();
        let attested = host.exec(["nft", "list chain inet meshwork attest_postrouting"]).is_ok();
        Ok(if attested && names.iter().all(|name| ruleset.contains(name)) {
            Progress::Done(())
        } else {
            Progress::Missing(ruleset)
        })
    })
    .unwrap();
}

#[test]
fn no_forbidden_packet_passes_when_the_ruleset_is_flushed() {
    const ENFORCING: &[&str] = &["meshwork-interlock", "meshwork-npc-interlock", "chain deny_ingress"];
    let lab = Lab::build("policyflush").unwrap().hosts(1).up().unwrap();
    let host = lab.host(1);
    let manifests = Manifests::new(&host.directory());
    manifests.put("db", DB_FROM_WEB);
    let controller = host.start_policy_controller(&manifests.flags()).unwrap();
    enforces(host, &["lab/db"]);
    let [db, web, other] = ["db", "web", "other"].map(|name| host.pod(name).unwrap());
    let listener = listen(db.namespace());
    let mut client = connect(web.namespace(), db.ipv4().unwrap()).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    server.set_read_timeout(Some(DEADLINE)).unwrap();
    let [receiver, sender] =
        [&db, &other].map(|pod| pod.namespace().run(|| UdpSocket::bind(("::", PORT))).unwrap().unwrap());
    let restart_nftables = || host.exec(["sh", "-ec", "nft flush ruleset; nft flush ruleset"]).unwrap();

    thread::scope(|scope| {
        let (_stop_on_drop, stop) = channel::<()>();
        let targets = db.addresses();
        scope.spawn(move || {
            while stop.recv_timeout(Duration::from_micros(200)) == Err(RecvTimeoutError::Timeout) {
                for target in targets {
                    sender.send_to(b"forbidden", (*target, PORT)).unwrap();
                }
            }
        });
        host.take_over().unwrap();
        lab.wait_until_ready(DEADLINE).unwrap();
        for _ in 0..5 {
            wait_for_rules(host, ENFORCING);
            restart_nftables();
        }
        wait_for_rules(host, ENFORCING);
        wait_for_connections(web.namespace(), &db);

        drop(controller);
        restart_nftables();
        wait_for_rules(host, &["chain awaiting_controller"]);
        assert!(!reaches(web.namespace(), &db), "new connections wait for mesh-npc");
        client.write_all(b"x").unwrap();
        server.read_exact(&mut [0]).expect("an established connection continues");
        let controller = host.start_policy_controller(&manifests.flags()).unwrap();
        wait_for_rules(host, ENFORCING);
        wait_for_connections(web.namespace(), &db);

        receiver.set_nonblocking(true).unwrap();
        assert!(receiver.recv(&mut [0; 16]).is_err(), "a forbidden packet passed");

        drop(controller);
        host.purge_policies().unwrap();
        receiver.set_nonblocking(false).unwrap();
        receiver.set_read_timeout(Some(DEADLINE)).unwrap();
        receiver.recv(&mut [0; 16]).expect("the same packets pass without policy");
    });
}
