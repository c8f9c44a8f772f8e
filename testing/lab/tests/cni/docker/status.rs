//! What the driver refuses, and what makes `meshctl status` fail.

use super::UPSTREAM;
use super::machine::{Machine, NEWEST, RELEASES, boot_releases, lab};

/// A Docker API that gives one answer to all requests.
const DOCKER_29: &str = r#"
import socket
server = socket.socket(socket.AF_UNIX)
server.bind("/run/mock.sock")
server.listen()
body = b"""{"ServerVersion": "29.0.1", "Name": "shop"}"""
while True:
    with server.accept()[0] as client:
        client.recv(65536)
        client.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
"#;

#[test]
#[ignore = "waits for a stopped driver"]
fn a_driver_that_cannot_work_fails_the_status() {
    let lab = lab("dockerhealth");
    let [machine] = boot_releases(&lab, [RELEASES[1]]);
    let wait_until_healthy = || machine.wait_for("meshctl status | grep 'Driver: running'");
    machine.sh(&format!("start python3 -c '{UPSTREAM}'"));
    machine.sh("stop mesh-docker KILL; start mesh-docker --docker-socket /run/absent.sock");
    machine.create_network("shop");
    machine.wait_for_fault("docker_network_failed", "--docker-socket");
    machine.sh("stop mesh-docker KILL; start mesh-docker");
    wait_until_healthy();

    machine.sh("kill -STOP $(cat /run/mesh-docker.started)");
    machine.wait_for_fault("docker_driver_down", "systemctl restart mesh-docker");
    machine.sh("kill -CONT $(cat /run/mesh-docker.started)");
    wait_until_healthy();

    // A reboot empties the runtime directory.
    machine.sh("stop mesh-docker KILL; rm mesh-docker.status");
    machine.wait_for_fault("docker_driver_down", "systemctl restart mesh-docker");

    machine.sh(&format!("start python3 -c '{DOCKER_29}'; start mesh-docker --docker-socket /run/mock.sock"));
    machine.wait_for_fault("docker_network_failed", "upgrade to 29.0.3");
    assert!(machine.fails("docker network create -d meshwork other").contains("upgrade to 29.0.3"));
    machine.sh("stop mesh-docker KILL; start mesh-docker");
    wait_until_healthy();

    check_rejected_names(&machine);
    machine.sh("docker network rm shop");
    machine.wait_for("meshctl status >status && ! grep Driver: status");
}

fn check_rejected_names(machine: &Machine<'_>) {
    // meshd rejects a name that has a CNAME in the same way as one beyond the node's limit.
    machine.sh("meshctl dns add taken.shop example.com --type CNAME");
    let refused = machine.fails("run --rm --network shop --name taken base true");
    assert!(refused.contains("cannot publish the name taken") && refused.contains("CNAME"), "{refused}");
    machine.wait_for_leases(&[]);

    machine.sh("serve --name web --network shop --network-alias taken --network-alias www");
    let web = machine.address("web", "shop");
    machine.wait_for_fault("docker_network_failed", "cannot publish the name taken");
    machine.wait_for_name("web", "www.shop.mesh.local", &[&web]);
    machine.sh("meshctl dns remove taken.shop");
    machine.wait_for_name("web", "taken.shop.mesh.local", &[&web]);
    machine.wait_for("meshctl status");

    machine.sh("serve --name nearest --network shop");
    machine.wait_for_fault("docker_network_failed", "the name is reserved");
    machine.sh("docker rename nearest closest");
    machine.wait_for("meshctl status");
    machine.sh("docker rm --force web closest");
}

#[test]
#[ignore = "each refusal takes seconds"]
fn a_subnet_that_contradicts_another_host_is_refused() {
    let lab = lab("dockersubnet");
    let [one, two] = boot_releases(&lab, [RELEASES[1], NEWEST]);
    for (near, far, octet) in [(&one, &two, 40), (&two, &one, 41)] {
        let create = |subnet: u8, name: &str| {
            format!("docker network create -d meshwork --subnet 10.{octet}.{subnet}.0/24 site-{octet}_{name}")
        };
        let direct = |subnet, name| create(subnet, name) + " --ipam-driver meshwork";
        far.sh(&[direct(0, "front"), direct(1, "back")].join(";"));
        near.wait_for(&format!("[ $(meshctl pool list | grep -c docker-site-{octet}) = 2 ]"));
        for command in [create(2, "front"), direct(2, "front")] {
            let refused = near.fails(&command);
            assert!(refused.contains(&format!("--subnet 10.{octet}.0.0/24")), "{refused}");
        }
        assert_eq!(near.sh(&format!("docker network ls --quiet --filter name=site-{octet}")), "");
        near.sh(&direct(2, "unrelated"));
        near.sh(&format!("{} & {}; wait $!", direct(0, "front"), direct(1, "back")));
    }
}
