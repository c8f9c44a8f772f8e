//! Restarts of containers, daemons and hosts need no manual step and leak no lease.
//!
//! Servers are stopped with `-t 30`. With their own timeout of 0, SIGKILL races with their exit on SIGTERM. Docker 26 can then
//! handle the exit twice, take the second time for an exit of the restarted container, and restart it for ever.

use std::time::Instant;

use meshwork_lab::took;

use super::machine::{Machine, boot_both, lab};
use super::{enforce_policy, fetch, probe};

const FIXED: &str = "10.40.0.10";

#[test]
#[ignore = "restarts dockerd several times"]
fn everything_restarts_under_docker_20() {
    restart_everything("dockerold", 1, 2);
}

#[test]
#[ignore = "restarts dockerd several times"]
fn everything_restarts_under_docker_26() {
    restart_everything("dockernew", 2, 1);
}

fn restart_everything(name: &str, restarted: u16, other: u16) {
    let lab = lab(name);
    let controller = enforce_policy(lab.host(restarted));
    let [one, two] = boot_both(&lab);
    let (near, far) = if restarted < other { (one, two) } else { (two, one) };
    for machine in [&near, &far] {
        machine.sh("docker network create -d meshwork --ipam-driver meshwork --subnet 10.40.0.0/24 shop");
    }
    far.sh("run --detach --name far --network shop --ip 10.40.0.200 base socat TCP-LISTEN:80,fork,reuseaddr 'SYSTEM:echo hello; echo $SOCAT_PEERADDR >>/tmp/clients'");
    let server = far.address("far", "shop");
    near.sh(&format!("serve --name fixed --restart always --network shop --ip {FIXED}"));
    near.sh("serve --name web --restart always --network shop --network-alias www");
    // It tries to connect from its first instruction, at every start.
    let attempts = format!("sh -c 'while :; do {}; sleep 0.05; done'", probe(&server));
    near.sh(&format!(
        "run --detach --name denied --restart always --network shop --ip 10.40.0.11 --label egress=none base {attempts}"
    ));
    let check = |near: &Machine<'_>, what: &str, started: Instant| {
        near.wait_for(&format!("docker exec web {}", fetch("far")));
        far.wait_for(&format!("docker exec far {}", fetch(FIXED)));
        far.wait_for_name("far", "www", &[&near.address("web", "shop")]);
        took(&format!("recovery from {what}"), started.elapsed());
        near.wait_for_leases(&["denied", "fixed", "web"]);
    };
    check(&near, "the first start", Instant::now());

    let address = near.address("web", "shop");
    let restart = |script: &str, what: &str| {
        let started = Instant::now();
        near.sh(script);
        check(&near, what, started);
    };
    restart("docker restart -t 30 web", "a container restart");
    assert_eq!(near.address("web", "shop"), address);
    near.host.restart().unwrap();
    // If meshd takes longer than a start waits for it, the driver starts the container later.
    let refused = "docker inspect -f '{{.State.Error}}' fixed | grep 'not ready'";
    restart(&format!("docker restart -t 30 fixed || {refused}"), "a restart of meshd");
    restart("stop mesh-docker KILL; start mesh-docker; docker restart -t 30 web", "a crash of the driver");
    assert_eq!(near.address("web", "shop"), address);
    restart("stop dockerd TERM; start_dockerd", "a restart of dockerd");
    restart("stop dockerd KILL; rm -f /run/docker.pid; start_dockerd", "a crash of dockerd");

    // meshd misses the release, so the old lease may still hold the address.
    let before = near.address("web", "shop");
    near.host.kill().unwrap();
    near.sh("docker stop -t 30 web");
    near.host.start().unwrap();
    restart("docker start web || docker inspect -f '{{.State.Error}}' web | grep 'not ready'", "a stop without meshd");
    assert_eq!(near.address("web", "shop"), before);

    near.sh("serve --name brief --network shop");
    near.host.kill().unwrap();
    near.sh("docker rm --force brief");
    near.host.start().unwrap();
    check(&near, "a removal without meshd", Instant::now());

    drop((near, controller));
    lab.reboot(restarted).unwrap();
    let near = Machine::boot(&lab, restarted);
    near.sh("start_dockerd; start mesh-docker");
    near.wait_for("docker inspect -f '{{.State.Error}}' web | grep 'not ready'");
    let started = Instant::now();
    near.host.start().unwrap();
    let _controller = enforce_policy(near.host);
    check(&near, "a power failure after which Docker started first", started);

    let clients = far.sh("docker exec far cat /tmp/clients");
    assert!(clients.contains(&address) && !clients.lines().any(|client| client == "10.40.0.11"), "{clients}");
    near.sh("docker rm --force web fixed denied");
    near.wait_for_leases(&[]);
}

#[test]
#[ignore = "waits until the driver forgets an endpoint"]
fn a_container_gets_a_fixed_address_that_docker_never_released() {
    let lab = lab("dockerlost");
    let [_, near] = boot_both(&lab);
    near.sh("docker network create -d meshwork --ipam-driver meshwork --subnet 10.40.0.0/24 shop");
    // What a dockerd leaves that exits while it removes an endpoint: an address that only the driver knows.
    let request = format!(r#"{{"PoolID":"169.254.2.1","Address":"{FIXED}"}}"#);
    let plugin = "--unix-socket /run/docker/plugins/meshwork.sock http://plugin/IpamDriver.RequestAddress";
    near.sh(&format!("curl --fail --silent --data '{request}' {plugin}"));
    near.sh(&format!("serve --name fixed --restart always --network shop --ip {FIXED} || docker inspect fixed"));
    near.wait_for_leases(&["fixed"]);
    near.wait_for(&format!("run --rm --network shop base {}", fetch(FIXED)));
}

#[test]
#[ignore = "waits for a peer that is down"]
fn a_container_gets_a_new_address_while_the_owner_of_its_old_one_is_down() {
    let lab = lab("dockerowner");
    let [far, near] = boot_both(&lab);
    for machine in [&near, &far] {
        machine.sh("docker network create -d meshwork --ipam-driver meshwork --subnet 10.40.0.0/24 shop");
    }
    near.sh("serve --name web --network shop");
    let before = near.address("web", "shop");
    near.sh("docker stop -t 30 web");
    near.wait_for_leases(&[]);
    far.sh(&format!("serve --name other --network shop --ip {before}"));
    far.host.kill().unwrap();
    near.sh("docker start web");
    assert_ne!(near.address("web", "shop"), before);
}

#[test]
#[ignore = "restarts dockerd and its host"]
fn attached_containers_are_reattached_until_detached_or_removed() {
    let lab = lab("dockerattach");
    let [near, _far] = boot_both(&lab);
    let far = lab.host(2).pod("far").unwrap().ipv4().unwrap();
    near.sh("serve --name web --restart always --label app=web");
    near.sh("podman run --detach --name box --network none --stop-timeout 0 --cap-add NET_RAW --volume /usr:/usr:ro --rootfs $LAB/image sleep 600");
    let containers = [("docker", "web"), ("podman", "box")];
    near.sh("meshctl attach web; meshctl attach box --namespace shop");
    let attachments = |near: &Machine<'_>| {
        let mut all = Vec::from_iter(near.leases().into_iter().map(|lease| (lease.addresses[0], lease.pod)));
        all.sort_by_key(|(address, _)| *address);
        all
    };
    let before = attachments(&near);
    let check = |near: &Machine<'_>| {
        for (runtime, name) in containers {
            near.wait_for(&format!("{runtime} exec {name} ping -c1 -w1 {far}"));
        }
        near.wait_for_leases(&["box", "web"]);
        assert_eq!(attachments(near), before);
    };
    near.sh("docker restart -t 30 web; podman restart box");
    let started = Instant::now();
    check(&near);
    took("reattachment", started.elapsed());
    near.sh("docker stop -t 30 web; podman stop box");
    near.wait_for_leases(&[]);
    near.sh("podman start box; docker start web");
    check(&near);

    drop(near);
    lab.reboot(1).unwrap();
    let near = Machine::boot(&lab, 1);
    near.sh("start mesh-docker; start_dockerd; podman start box");
    near.host.start().unwrap();
    check(&near);

    // The reattachment of box shows that web has had its turn.
    near.sh("meshctl detach web; docker restart -t 30 web; podman restart box");
    near.wait_for(&format!("podman exec box ping -c1 -w1 {far}"));
    near.wait_for_leases(&["box"]);
    near.sh("podman rm --force --time 0 box");
    near.wait_for("[ -z \"$(ls state/docker/attachments)\" ]");
    near.wait_for_leases(&[]);
}
