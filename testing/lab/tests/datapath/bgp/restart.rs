//! Routes survive a takeover and a restart, and go when BGP or the node does.

use meshwork_api::model::BgpState;
use meshwork_lab::{Host, Pod, Running};

use super::{reachable_pod, report, start};
use crate::racks::{Racks, sh, wait_for, wait_for_text, words};
use crate::support::wait_until;

/// The route changes in the kernels of both routers.
struct Monitors<'a>(&'a Racks, [Running; 2]);

impl<'a> Monitors<'a> {
    fn start(racks: &'a Racks) -> Self {
        let log = |index| racks.lab.host(1).directory().join(format!("monitor{index}"));
        let monitors = Self(
            racks,
            [0, 1].map(|index| racks.routers[index].spawn(["ip", "monitor", "route"], &log(index)).unwrap()),
        );
        monitors.deletions();
        monitors
    }

    /// The deleted pod routes of each router so far. A marker route shows that the monitor is up to date.
    fn deletions(&self) -> [Vec<String>; 2] {
        [0, 1].map(|index| {
            let markers = || self.1[index].printed().matches("Deleted blackhole").count();
            let before = markers();
            wait_until("the marker route", || {
                sh(
                    &self.0.routers[index],
                    "ip route add blackhole 203.0.113.255; ip route delete blackhole 203.0.113.255",
                );
                markers() > before
            });
            let is_pod_route = |line: &&str| line.starts_with("Deleted 10.") || line.starts_with("Deleted fd4d:");
            self.1[index].printed().lines().filter(is_pod_route).map(str::to_owned).collect()
        })
    }
}

/// Waits until both hosts have sent their routes again, and neither router still holds a stale one.
fn wait_for_recovery(racks: &Racks) {
    for host in racks.lab.hosts() {
        wait_for("an established session", || match report(host) {
            bgp if bgp
                .sessions
                .iter()
                .any(|it| it.state == BgpState::Established && it.announced == bgp.prefixes.len()) =>
            {
                Ok(())
            }
            bgp => Err(format!("{bgp:?}")),
        });
    }
    wait_until("the End-of-RIB markers at BIRD", || {
        !racks.birdc("show protocols all h1").contains("graceful restart active")
    });
    wait_for("the End-of-RIB markers at FRR", || {
        let neighbor = racks.vtysh("show bgp neighbors fd19:2::12");
        if neighbor.contains("End-of-RIB received: IPv4 Unicast, IPv6 Unicast") { Ok(()) } else { Err(neighbor) }
    });
}

fn wait_for_withdrawal(racks: &Racks, pods: &[Pod; 2]) {
    for address in pods.iter().flat_map(Pod::addresses) {
        wait_until(&format!("the withdrawal of {address}"), || {
            [1, 2].iter().all(|rack| racks.route(*rack, *address).is_none())
        });
    }
}

#[test]
fn an_upgrade_withdraws_nothing_and_leaving_does() {
    // Far longer than any wait here, so that no route simply expires.
    let (racks, flags) = start("bgprestart", &[1, 2], &["--bgp-restart-time=1h"]);
    let pods = [1, 2].map(|host| reachable_pod(&racks, host));
    let on_both = |action: &dyn Fn(&Host)| racks.lab.hosts().iter().for_each(action);
    let wait_for_clients = || {
        for pod in &pods {
            pod.addresses().iter().for_each(|address| racks.wait_for_client(*address, pod.namespace()));
        }
    };
    wait_for_recovery(&racks);
    let monitors = Monitors::start(&racks);

    on_both(&|host| host.take_over_with(&words(&flags)).unwrap());
    wait_for_recovery(&racks);
    for stop in [|host: &Host| assert!(host.stop().unwrap().success()), |host: &Host| host.kill().unwrap()] {
        on_both(&stop);
        wait_for_text(&["graceful restart active"], || racks.birdc("show protocols all h1"));
        wait_for_text(&["(stale)"], || racks.vtysh(&format!("show bgp ipv4 unicast {}", pods[1].ipv4().unwrap())));
        wait_for_clients();
        on_both(&|host| host.start_with(&words(&flags)).unwrap());
        wait_for_recovery(&racks);
    }
    assert_eq!(monitors.deletions(), [[""; 0]; 2]);

    // Turning BGP off, which also shows that the monitors see withdrawals.
    on_both(&|host| host.take_over().unwrap());
    wait_for_withdrawal(&racks, &pods);
    assert!(monitors.deletions().iter().all(|deleted| deleted.len() >= 4), "{:?}", monitors.deletions());
    on_both(&|host| {
        wait_until("the removal of the rules", || !sh(host.namespace(), "nft list ruleset").contains("192.0.2.0/26"));
        assert!(!report(host).enabled);
    });

    // Without graceful restart, stopping is enough.
    let abrupt = [&words(&flags)[..flags.len() - 1], &["--bgp-restart-time=0"]].concat();
    on_both(&|host| host.take_over_with(&abrupt).unwrap());
    wait_for_clients();
    on_both(&|host| assert!(host.stop().unwrap().success()));
    wait_for_withdrawal(&racks, &pods);

    // The purge gets no BGP settings, as in `meshctl leave`.
    on_both(&|host| host.start_with(&words(&flags)).unwrap());
    wait_for_clients();
    on_both(&|host| assert!(host.stop().unwrap().success()));
    wait_for_clients();
    on_both(&|host| drop(host.exec(host.daemon_line().into_iter().chain(["--purge".into()])).unwrap()));
    wait_for_withdrawal(&racks, &pods);
    on_both(&|host| assert!(!host.socket().with_added_extension("bgp").exists()));
}
