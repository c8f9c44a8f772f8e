//! What users expect of any Docker network.

use std::fs;
use std::time::Instant;

use meshwork_lab::{figure, took};

use super::machine::{Machine, boot_both, lab};
use super::{fetch, probe};
use crate::support::wait_until;

const COMPOSE: &str = "
name: store
x-server: &server
  image: base
  command: [socat, 'TCP-LISTEN:80,fork,reuseaddr', 'SYSTEM:echo hello']
  volumes: ['/usr:/usr:ro']
  stop_grace_period: 0s
services:
  api:
    <<: *server
    networks: {default: {}, back: {}}
  db:
    <<: *server
    networks: {back: {aliases: [postgres]}}
networks:
  default: {driver: meshwork}
  back: {driver: meshwork, internal: true}
";

#[test]
#[ignore = "starts a dozen containers"]
fn compose_services_resolve_to_their_replicas_on_all_hosts() {
    let lab = lab("dockercompose");
    let machines = boot_both(&lab);
    for machine in &machines {
        fs::write(machine.host.directory().join("compose.yaml"), COMPOSE).unwrap();
    }
    let [one, two] = &machines;
    one.sh("docker-compose up --detach --scale api=2");
    two.sh("docker-compose up --detach");
    let api = [(one, "store-api-1"), (one, "store-api-2"), (two, "store-api-1")];
    let api = api.map(|(machine, name)| machine.address(name, "store_back"));
    let db = [one, two].map(|machine| machine.address("store-db-1", "store_back"));
    for machine in &machines {
        machine.wait_for_name("store-db-1", "api", &api.each_ref().map(String::as_str));
        machine.wait_for_name("store-api-1", "postgres", &db.each_ref().map(String::as_str));
        machine.wait_for_name("store-api-1", "store-db-1", &[&machine.address("store-db-1", "store_back")]);
    }
    // Each of a container's networks has its own route.
    let front = two.address("store-api-1", "store_default");
    for server in [&db[1], &front] {
        one.wait_for(&format!("docker exec store-api-1 {}", fetch(server)));
    }
    one.fails(&format!("docker exec store-db-1 {}", probe(&front)));
    assert_eq!(one.sh("docker exec store-db-1 ip route show default"), "");

    let container = "docker-compose ps --quiet db";
    let before = two.sh(container);
    assert_eq!(two.sh(&format!("docker-compose up --detach; {container}")), before, "nothing is recreated");
    one.sh("docker-compose down");
    two.wait_for_name("store-api-1", "db", &[&db[1]]);
    one.wait_for_leases(&[]);
    let has_pool = || two.host.api().pools().unwrap().active("docker-store-back").is_some();
    assert!(has_pool(), "host 2 still uses it");
    // Host 2 cannot remove the pool itself at that moment.
    two.host.kill().unwrap();
    two.sh("docker-compose down");
    two.host.start().unwrap();
    two.wait_for_leases(&[]);
    wait_until("the removal of the pool", || !has_pool());
}

#[test]
#[ignore = "starts a dozen containers"]
fn addresses_ports_multicast_and_connections_work_on_each_release() {
    let lab = lab("dockeruse");
    let machines = boot_both(&lab);
    machines[1].sh("meshctl pool create db 10.41.0.0/24");
    for machine in &machines {
        machine.sh("docker network create -d meshwork --subnet 10.40.0.0/24 shop");
        machine.sh("docker network create -d meshwork --ipam-driver meshwork other");
    }
    let [one, two] = &machines;
    for (near, far, fixed) in [(one, two, "10.40.0.10"), (two, one, "10.40.0.200")] {
        near.sh(&format!(
            "serve --name web --network shop --ip {fixed} --mac-address 02:00:00:00:00:09 --publish 8080:80"
        ));
        far.sh("serve --name client --network shop");
        let client = far.address("client", "shop");
        assert_eq!(far.wait_for(&format!("docker exec client {}", fetch(fixed))), format!("hello {client}"));
        let taken = far.fails(&format!("run --rm --network shop --ip {fixed} base true"));
        assert!(taken.contains(fixed) && taken.contains("web"), "{taken}");

        assert!(near.sh("docker port web 80").contains(":8080"));
        let (near_host, far_host) = (near.host.underlay()[0], far.host.underlay()[0]);
        near.wait_for("socat -u TCP:127.0.0.1:8080 - | grep hello");
        assert_eq!(far.sh(&format!("socat -u TCP:{near_host}:8080 -")), format!("hello {far_host}"));
        let outbound = far.sh(&format!("docker exec client socat -u TCP:{near_host}:8080 -"));
        assert_eq!(outbound, format!("hello {far_host}"), "outbound traffic is masqueraded");
        check_bridge_isolation(near, far);

        near.sh("docker exec -d web socat -u UDP-RECV:5000,ip-add-membership=239.1.2.3:0.0.0.0 CREATE:/tmp/received");
        let send = "docker exec client sh -c 'echo multicast | socat -u - UDP-SENDTO:239.1.2.3:5000'";
        wait_until("a multicast datagram", || {
            far.sh(send);
            near.sh("docker exec web cat /tmp/received || true").contains("multicast")
        });

        far.sh("serve --name guest --network other");
        far.wait_for_name("guest", "guest", &[&far.address("guest", "other")]);
        far.fails("docker exec guest getent hosts web");
        far.fails(&format!("docker exec guest {}", probe(fixed)));
        far.sh("docker network connect --alias visitor shop guest");
        far.wait_for(&format!("docker exec guest {}", fetch("web")));
        near.wait_for_name("web", "visitor", &[&far.address("guest", "shop")]);
        far.sh("docker network disconnect shop guest");
        far.fails("docker exec guest getent hosts web");
        far.fails(&format!("docker exec guest {}", probe(fixed)));

        far.sh("docker rename client renamed");
        near.wait_for_name("web", "renamed", &[&client]);
        near.sh("docker rm --force web");
        far.sh("docker rm --force renamed guest");
    }
    for (options, remedy) in [
        ("--subnet 192.0.2.0/24", "choose one inside 10.32.0.0/12"),
        ("--ipam-driver meshwork --subnet 192.0.2.0/24", "choose one inside 10.32.0.0/12"),
        ("--subnet 10.41.0.0/25", "overlaps the pool db"),
        ("--ipam-driver meshwork --subnet 10.41.0.0/25", "overlaps the pool db"),
        ("--subnet 10.41.0.0/24", "--opt pool=db"),
        ("--ipam-driver meshwork --subnet 10.41.0.0/24", "--opt pool=db"),
        ("--opt isolate=false", "the options are"),
        ("--ipam-driver meshwork --ipv6 --subnet fd00:1::/64", "remove the IPv6 --subnet"),
        ("--subnet 10.40.0.0/24", "belongs to the pool docker-shop"),
    ] {
        let refused = two.fails(&format!("docker network create -d meshwork {options} bad"));
        assert!(refused.contains(remedy), "{refused}");
    }
    two.sh("docker network create -d meshwork --ipam-driver meshwork --subnet 10.41.0.0/24 --opt pool=db good");
    two.create_network("--subnet 10.43.0.0/30 tiny");
    two.sh("for name in a1 a2 a3 a4; do serve --name $name --network tiny; done");
    two.wait_for_status("no further container can start on tiny");
    two.sh("docker rm --force a1 a2 a3 a4");
    for machine in &machines {
        machine.wait_for_leases(&[]);
        assert_eq!(machine.sh("ip -o link | grep -cE 'veth[ch][0-9a-f]{10}|mw[0-9a-f]{11}' || true"), "0");
    }
}

/// The container `web` is on an isolated network and publishes its port 80 as 8080.
fn check_bridge_isolation(machine: &Machine<'_>, other: &Machine<'_>) {
    for network in ["open1", "open2"] {
        machine.sh(&format!("docker network create -d meshwork --ipam-driver meshwork --opt isolated=false {network}"));
    }
    machine.sh("serve --name public --network open1 --publish 8081:80; serve --name plain --network open2");
    machine.sh("meshctl node expose");
    let plain = machine.address("plain", "open2");
    let greeting = machine.wait_for(&format!("docker exec public {}", fetch(&plain)));
    assert_eq!(greeting, format!("hello {}", machine.address("public", "open1")));
    machine.fails(&format!("docker exec web {}", probe(&plain)));

    let bridged = machine.sh(r"docker exec web ip -o -4 address show to 172.16.0.0/12 | grep -oP 'inet \K[0-9.]+'");
    machine.wait_for(&fetch(&bridged));
    let host = machine.host.underlay()[0];
    machine.wait_for(&format!("docker exec plain socat -u TCP:{host}:8080,connect-timeout=5 - | grep hello"));
    machine.fails(&format!("docker exec plain {}", probe(&bridged)));

    // An exported service in another pool.
    machine.sh(&format!("meshctl service export plain.open 80:80 --address {plain}"));
    let service = machine.wait_for(r"meshctl service list | grep -oP '^plain.open +\K240[0-9.]+'");
    machine.wait_for(&format!("docker exec plain {}", fetch(&service)));
    machine.fails(&format!("docker exec web {}", probe(&service)));
    machine.sh("meshctl service unexport plain.open");

    // A host port in another pool, translated as portmap and kube-proxy do it.
    let dnat = format!("PREROUTING -t nat -d {host} -p tcp --dport 8082 -j DNAT --to {plain}:80");
    machine.sh(&format!("iptables -I {dnat}"));
    other.wait_for(&format!("socat -u TCP:{host}:8082,connect-timeout=5 - | grep hello"));
    let blocked = machine.fails(&format!("docker exec web socat -u TCP:{host}:8082,connect-timeout=3 -"));
    assert!(blocked.contains("timed out"), "{blocked}");
    machine.sh(&format!("iptables -D {dnat}"));
    machine.sh("meshctl node hide; docker rm --force public plain");
}

#[test]
#[ignore = "starts sixty containers"]
fn a_network_without_an_ipam_driver_is_replaced_and_gets_its_resolver() {
    const ROUNDS: usize = 10;
    let lab = lab("dockerswap");
    for machine in boot_both(&lab) {
        let started = Instant::now();
        let round = |number| {
            let run = format!("run --rm --network net{number} base ip -o -4 address show eth0");
            let script = format!("docker network create -d meshwork net{number} >/dev/null; {run} || echo late");
            let is_late = machine.sh(&script) == "late";
            assert!(machine.wait_for(&run).contains("inet 10."));
            is_late
        };
        let late = (0..ROUNDS).map(round).filter(|is_late| *is_late).count();
        figure(format_args!("{late} of {ROUNDS} containers started before their network was ready"));
        // Only the driver knows this name.
        machine.sh("meshctl dns add static.net0 192.0.2.7");
        let lookup = "run --rm --network net0 base getent ahostsv4 static || echo late";
        let late = (0..ROUNDS).filter(|_| machine.sh(lookup) == "late").count();
        figure(format_args!("{late} of {ROUNDS} containers started before their resolver"));
        // Those counts depend on the load. A late container must still get the resolver.
        machine.sh("serve --name late --network net0");
        machine.wait_for_name("late", "static", &["192.0.2.7"]);
        took(&format!("{ROUNDS} networks and {} containers", 3 * ROUNDS), started.elapsed());
    }
}
