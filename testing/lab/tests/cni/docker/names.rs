//! A name gives the same answer on every host of a network. Docker's own answers on a bridge network are the test oracle.

use std::fs;

use super::machine::{Machine, NEWEST, RELEASES, boot_releases, lab};

/// What the site's resolver answers for every name in `example.com`.
const PUBLIC: &str = "203.0.113.9";

/// The site's resolver, which logs its queries.
const SITE: &str = r#"
import socket, sys
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(4096)
    question = query[12:query.index(0, 12) + 5]
    print(question, flush=True)
    known = b"\7example\3com\0" in question
    answer = b"\xc0\x0c\0\1\0\1\0\0\0\5\0\4" + socket.inet_aton(sys.argv[2]) if known and question[-3] == 1 else b""
    header = bytes([0x81, 0x80 if known else 0x83, 0, 1, 0, bool(answer), 0, 0, 0, 0])
    server.sendto(query[:2] + header + question + answer, client)
"#;

/// Asks through libc, and directly as nginx does. The arguments are the server's address and short ID, and its network.
const QUESTIONS: &str = r#"
names="srv-web SRV-Web srv-host srv-alias srv.example.com $2 srv-web.$3 srv-alias.$3 srv.example.com.$3 example.com absent"
{
    for name in $names; do echo "libc $name: $(getent ahostsv4 $name | head -n1 | cut -d" " -f1)"; done
    {
        for name in $names; do for type in A AAAA MX; do echo "$name $type"; done; done
        echo "+tcp srv-alias"; echo "-x $1"
    } | dig @127.0.0.11 +noall +comments +answer +nottlid -f - | grep -oE "status: [A-Z]+|^[^;].*" | tr -s "\t " " "
} | sed -E "s/$1/ADDRESS/; s/$2/ID/; s/$3/NETWORK/; s/^[0-9.]+in-addr/REVERSE/"
"#;

const SERVER: &str = "--name srv-web --hostname srv-host --network-alias srv-alias --network-alias srv.example.com";

#[test]
#[ignore = "starts two dozen containers"]
fn two_hosts_answer_as_docker_does_on_one() {
    let lab = lab("dockernames");
    let [one, two] = boot_releases(&lab, RELEASES);
    compare(&one, &two);
    compare(&two, &one);
}

#[test]
#[ignore = "starts a dozen containers"]
fn two_hosts_answer_as_the_newest_docker_does_on_one() {
    let lab = lab("dockernewest");
    let [one, two] = boot_releases(&lab, [NEWEST; 2]);
    compare(&one, &two);
}

#[test]
#[ignore = "restarts dockerd"]
fn dns_servers_in_daemon_json_get_only_outside_names() {
    let lab = lab("dockerjson");
    let [one, two] = boot_releases(&lab, RELEASES);
    for (machine, name) in [(&one, "srv-one"), (&two, "srv-two")] {
        let site = machine.host.underlay()[0];
        machine.sh(&format!("start python3 -c '{SITE}' {site} {PUBLIC}"));
        machine.sh(&format!(r#"mkdir -p /etc/docker; echo '{{"dns": ["{site}"]}}' >/etc/docker/daemon.json"#));
        machine.sh("stop dockerd TERM; start_dockerd");
        machine.wait_for("docker version");
        machine.create_network("shop");
        machine.sh(&format!("serve --name {name} --network shop"));
    }
    for (near, client, far, server) in [(&one, "srv-one", &two, "srv-two"), (&two, "srv-two", &one, "srv-one")] {
        near.wait_for(&format!("meshctl dns list | grep {server}"));
        near.wait_for_name(client, "www.example.com", &[PUBLIC]);
        near.wait_for_name(client, server, &[&far.address(server, "shop")]);
        let asked = near.sh("cat python3.log");
        assert!(asked.contains("example") && !asked.contains(server), "{asked}");
    }
}

/// Makes the site's resolver the host's, through a symbolic link, and returns its address.
fn use_site_resolver(machine: &Machine<'_>) -> String {
    let site = machine.host.underlay()[0].to_string();
    machine.sh(&format!("start python3 -c '{SITE}' {site} {PUBLIC}"));
    machine.sh(&format!("echo nameserver {site} >/run/resolv.conf; ln -sf /run/resolv.conf /etc/resolv.conf"));
    machine.wait_for(&format!("dig +short +tries=1 @{site} example.com | grep {PUBLIC}"));
    site
}

fn compare(near: &Machine<'_>, far: &Machine<'_>) {
    let site = use_site_resolver(near);
    let serve = |machine: &Machine<'_>, network: &str| {
        machine.sh(&format!("serve --network {network} {SERVER}"));
        let (address, id) = (machine.address("srv-web", network), machine.sh("docker ps -qf name=srv-web"));
        format!("sh -c '{QUESTIONS}' sh {address} {id} {network}")
    };
    let options = [String::new(), format!("--dns {site}"), "--dns-search corp.test --dns-option ndots:2".to_owned()];
    near.sh("docker network create one_host");
    let ask = serve(near, "one_host");
    let expected =
        options.each_ref().map(|options| near.sh(&format!("run --rm --network one_host {options} base {ask}")));
    for line in ["libc srv-host: ADDRESS", "ID. IN A ADDRESS", "PTR srv-web.NETWORK.", PUBLIC] {
        assert!(expected[0].contains(line), "{line}: {}", expected[0]);
    }
    near.sh("docker rm --force srv-web; : >python3.log");

    for machine in [near, far] {
        machine.create_network("two_hosts");
    }
    let ask = serve(far, "two_hosts");
    near.wait_for("[ $(meshctl dns list | grep -c two-hosts) = 5 ]");
    for (options, expected) in options.iter().zip(&expected) {
        assert_eq!(near.sh(&format!("run --rm --network two_hosts {options} base {ask}")), *expected, "{options}");
    }
    near.sh("serve --name guest; docker network connect two_hosts guest");
    assert_eq!(near.sh(&format!("docker exec guest {ask}")), expected[0]);
    near.wait_for_name("guest", "srv-web.two-hosts.mesh.local", &[&far.address("srv-web", "two_hosts")]);

    near.sh("serve --name srv-neighbour --network one_host; docker network connect one_host guest");
    let neighbour = near.address("srv-neighbour", "one_host");
    near.wait_for_name("guest", "srv-neighbour", &[&neighbour]);
    near.sh("docker network disconnect two_hosts guest");
    near.wait_for_name("guest", "srv-neighbour", &[&neighbour]);
    // The client itself appends its search domain.
    let leaked = near.sh("grep -v corp python3.log");
    assert!(leaked.contains("absent") && !leaked.to_lowercase().contains("srv"), "{leaked}");
    near.fails("docker exec guest getent hosts srv-web");

    near.sh("docker rm --force guest srv-neighbour; docker network rm two_hosts");
    far.sh("docker rm --force srv-web; docker network rm two_hosts");
    for machine in [near, far] {
        machine.wait_for("[ $(meshctl dns list | grep -c two-hosts) = 0 ]");
    }
}

#[test]
#[ignore = "waits for a stopped driver"]
fn local_and_outside_names_outlast_the_daemons() {
    let lab = lab("dockeroutage");
    let [far, near] = boot_releases(&lab, RELEASES);
    use_site_resolver(&near);
    for machine in [&near, &far] {
        machine.create_network("shop");
    }
    far.sh(&format!("serve --network shop {SERVER}"));
    near.sh("serve --name client --network shop");
    let (server, client) = (far.address("srv-web", "shop"), near.address("client", "shop"));
    let check_mesh = || near.wait_for_name("client", "srv.example.com", &[&server]);
    let check_others = || {
        near.wait_for_name("client", "client", &[&client]);
        near.wait_for_name("client", "www.example.com", &[PUBLIC]);
    };
    check_mesh();
    near.sh(
        "docker exec client sh -c 'echo junk | socat -u - UDP:127.0.0.11:53; echo junk | socat -u - TCP:127.0.0.11:53'",
    );

    let lookup = "docker exec client getent ahostsv4 srv.example.com";
    let awaited = "nsenter --net=$(docker inspect -f {{.NetworkSettings.SandboxKey}} client) \
                   nft list set ip meshwork-docker awaited | grep 127.0.0.11";
    near.sh(&format!("stop mesh-docker KILL; start {lookup}; until {awaited}; do sleep 0.05; done; start mesh-docker"));
    assert!(near.wait_for("grep STREAM docker.log").starts_with(&server), "a lookup waits for the restart");

    near.host.kill().unwrap();
    check_others();
    near.fails(lookup);
    near.host.start().unwrap();
    check_mesh();

    near.sh("stop mesh-docker KILL");
    check_others();
    near.sh("start mesh-docker");
    check_mesh();
}

#[test]
#[ignore = "runs Compose on two hosts"]
fn local_service_names_keep_copies_of_a_project_apart() {
    const COMPOSE: &str = "
name: site
services:
  app: &server {image: base, command: [sleep, '600'], volumes: ['/usr:/usr:ro'], stop_grace_period: 0s}
  db: *server
networks:
  default: {driver: meshwork, ipam: {driver: meshwork}, driver_opts: {service-names: local}}
";
    let lab = lab("dockerlocal");
    let [one, two] = boot_releases(&lab, RELEASES);
    for machine in [&one, &two] {
        fs::write(machine.host.directory().join("compose.yaml"), COMPOSE).unwrap();
        machine.sh("docker-compose up --detach");
    }
    for (near, far) in [(&one, &two), (&two, &one)] {
        let [local, remote] = [near, far].map(|machine| machine.address("site-db-1", "site_default"));
        near.wait_for_name("site-app-1", &far.sh("docker ps -qf name=site-db-1"), &[&remote]);
        for name in ["db", "db.site_default", "site-db-1"] {
            near.wait_for_name("site-app-1", name, &[&local]);
        }
    }
    one.sh("docker-compose stop db");
    one.fails("docker exec site-app-1 getent hosts db");
}
