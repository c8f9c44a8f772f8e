//! Failover with keepalived, in its usual configuration.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use meshwork_lab::{Lab, Running, took_within};

use super::{FLOATING, Server, holder, run};
use crate::support::wait_until;

const TARGET: Duration = Duration::from_secs(3);

struct Keepalived {
    parent: Running,
    vrrp_pid_file: PathBuf,
}

impl Keepalived {
    /// Advertises to 224.0.0.18 once a second, or to `peer` only.
    fn start(pod: &Server<'_>, priority: u8, peer: Option<&Server<'_>>) -> Self {
        let file = |suffix: &str| pod.host.directory().join(format!("keepalived-{}.{suffix}", pod.name));
        let unicast = peer.map(|peer| format!("unicast_src_ip {}\nunicast_peer {{\n{}\n}}", pod.address, peer.address));
        let configuration = format!(
            "vrrp_instance web {{\nstate BACKUP\ninterface eth0\nvirtual_router_id 51\npriority {priority}\n\
             advert_int 1\n{}\nvirtual_ipaddress {{\n{FLOATING}/24\n}}\n}}\n",
            unicast.unwrap_or_default()
        );
        fs::write(file("conf"), configuration).unwrap();
        let [conf, pid, vrrp] = ["conf", "pid", "vrrp"].map(|suffix| file(suffix).to_str().unwrap().to_owned());
        let line = [
            "keepalived",
            "--dont-fork",
            "--log-console",
            "--no-syslog",
            "--vrrp",
            "-f",
            &conf,
            "-p",
            &pid,
            "-r",
            &vrrp,
        ];
        let mut parent = pod.namespace.spawn(line, &file("log")).unwrap();
        parent.wait_for("Entering BACKUP STATE", Duration::from_secs(30)).unwrap();
        Self { parent, vrrp_pid_file: vrrp.into() }
    }

    fn stop(mut self) {
        run(&["kill", "-TERM", &self.parent.id().to_string()]);
        self.parent.wait_for_end(Duration::from_secs(30)).unwrap();
    }

    /// Leaves it no chance to resign or to remove the address.
    fn kill(self) {
        run(&["kill", "-STOP", &self.parent.id().to_string()]);
        run(&["kill", "-KILL", fs::read_to_string(&self.vrrp_pid_file).unwrap().trim()]);
    }
}

/// Waits until keepalived has given `pod` the address and all clients reach it there.
#[track_caller]
fn follows(what: &str, pod: &Server<'_>, clients: &[&Server<'_>]) {
    wait_until(&format!("keepalived to choose {}", pod.name), || pod.has_address());
    let started_at = Instant::now();
    pod.wait_until_serving(clients);
    took_within(&format!("a floating address followed keepalived ({what})"), started_at.elapsed(), TARGET);
}

#[test]
fn the_address_follows_keepalived_on_a_stop_and_on_failback() {
    let lab = Lab::build("vrrp").unwrap().hosts(3).up().unwrap();
    let (a, b) = (Server::declaring(lab.host(2), "a"), Server::declaring(lab.host(3), "b"));
    let clients = [1, 2, 3].map(|host| Server::attach(lab.host(host), &format!("client{host}"), &[]).unwrap());
    let (first, _second) = (Keepalived::start(&a, 150, None), Keepalived::start(&b, 100, None));
    follows("start", &a, &clients.each_ref());
    wait_until("a backup without the address", || !b.has_address());
    first.stop();
    follows("graceful stop", &b, &clients.each_ref());
    let _first = Keepalived::start(&a, 150, None);
    follows("failback", &a, &clients.each_ref());
    // Only an advertisement that arrives with TTL 255 makes it resign.
    wait_until("a backup without the address", || !b.has_address());
}

fn survives_failures(name: &str, is_unicast: bool) {
    let lab = Lab::build(name).unwrap().hosts(3).up().unwrap();
    let (a, b) = (Server::declaring(lab.host(2), "a"), Server::declaring(lab.host(3), "b"));
    let [left, right] = [1, 3].map(|host| Server::attach(lab.host(host), &format!("client{host}"), &[]).unwrap());
    let start_a = || Keepalived::start(&a, 150, is_unicast.then_some(&b));
    let (first, _second) = (start_a(), Keepalived::start(&b, 100, is_unicast.then_some(&a)));
    follows("start", &a, &[&left, &right]);

    lab.partition(&[&[1, 2], &[3]]).unwrap();
    follows("partition", &b, &[&right]);
    a.wait_until_serving(&[&left]);
    lab.heal().unwrap();
    wait_until("the end of the split brain", || !b.has_address());
    follows("healed partition", &a, &[&left, &right]);

    first.kill();
    follows("killed keepalived", &b, &[&left, &right]);
    assert!(a.has_address());
    let _first = start_a();
    wait_until("a backup without the address", || !b.has_address());
    follows("failback", &a, &[&left, &right]);

    lab.reboot(2).unwrap();
    follows("dead host", &b, &[&left, &right]);
    assert_eq!(holder(lab.host(1)).as_deref(), Some("shop/b"));
}

#[test]
#[ignore = "waits for several VRRP timeouts: make test-long"]
fn multicast_vrrp_survives_a_partition_a_crash_and_a_dead_host() {
    survives_failures("vrrpmulti", false);
}

#[test]
#[ignore = "waits for several VRRP timeouts: make test-long"]
fn unicast_vrrp_survives_a_partition_a_crash_and_a_dead_host() {
    survives_failures("vrrpuni", true);
}

#[test]
#[ignore = "waits for several VRRP timeouts: make test-long"]
fn the_address_leaves_killed_pods_within_a_host_and_across_hosts() {
    let lab = Lab::build("vrrpkill").unwrap().hosts(2).up().unwrap();
    let pods = [(2, "a"), (2, "b"), (1, "c")].map(|(host, name)| Server::declaring(lab.host(host), name));
    let clients = [1, 2].map(|host| Server::attach(lab.host(host), &format!("client{host}"), &[]).unwrap());
    let daemons = [0, 1, 2].map(|index| Keepalived::start(&pods[index], [200, 150, 100][index], None));
    for (pod, daemon) in pods.into_iter().zip(daemons) {
        follows(&format!("killed pod, to {}", pod.name), &pod, &clients.each_ref());
        daemon.kill();
        run(&["ip", "netns", "delete", pod.namespace.name()]);
    }
    wait_until("no holder", || holder(lab.host(2)).is_none());
}
