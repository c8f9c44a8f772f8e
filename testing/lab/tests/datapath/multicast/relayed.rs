//! Relay fan-out: one packet to a relay serves all members behind it.

use std::time::Duration;

use meshwork_lab::{Builder, Lab, Link, Progress, eventually, figure};

use super::members::{count, count_of};
use super::{DEADLINE, GROUPS, Listener, Sender};

/// The only links. h5 is behind h4.
const LINKS: [(u16, u16); 4] = [(1, 2), (2, 3), (2, 4), (4, 5)];

/// Bytes on each link in 250 ms. Packet counts would be wrong, because a GSO batch counts as one.
fn bytes_per_link(lab: &Lab) -> [u64; 4] {
    let count = || LINKS.map(|(from, to)| count_of(lab, (from.into(), to.into()), "bytes"));
    let before = count();
    std::thread::sleep(Duration::from_millis(250));
    let after = count();
    std::array::from_fn(|link| after[link] - before[link])
}

#[test]
fn a_relay_fans_one_packet_out_to_the_hosts_behind_it() {
    let lab = Lab::build("relayed").unwrap().hosts(5);
    let begins =
        |lab: Builder, (peer, host): (u16, u16)| lab.begins(host, &["--peer", &format!("198.18.0.{}", 4 * peer + 2)]);
    let mut lab = LINKS.into_iter().fold(lab, begins).without_daemons().unwrap();
    for one in 1..=5 {
        for other in (one + 1..=5).filter(|other| !LINKS.contains(&(one, *other))) {
            lab.cut(one, other).unwrap();
        }
    }
    lab.start().unwrap();
    let sender = lab.host(1).pod("sender").unwrap();
    let listeners = [3, 4, 5].map(|host| lab.host(host).pod("listener").unwrap());
    count(&lab, "700-65535");
    for group in GROUPS {
        let stream = Sender::begin(sender.namespace(), group);
        let subscribed = listeners.each_ref().map(|pod| Listener::join(pod.namespace(), group));
        subscribed.iter().for_each(|listener| assert!(listener.receive(DEADLINE).is_some(), "{group}"));
        let counts = eventually(DEADLINE, "one packet to the relay for all hosts behind it", || {
            let counts @ [relay, one, two, last] = bytes_per_link(&lab);
            // A fan-out packet for three hosts is a third larger.
            let is_one =
                one > 20_000 && [relay, two, last].iter().all(|other| *other > one / 2 && *other < one * 5 / 3);
            Ok(if is_one { Progress::Done(counts) } else { Progress::Missing(format!("{LINKS:?}: {counts:?}")) })
        })
        .unwrap();
        figure(format_args!("{group}: bytes in a quarter of a second over {LINKS:?}: {counts:?}"));
        subscribed.iter().for_each(Listener::assert_ordered_stream);
        // Fan-out packets are larger than ordinary ones, and are fragmented if they exceed the MTU.
        lab.link(1, &Link::default().mtu(1280)).unwrap();
        let before = subscribed[2].receive(DEADLINE).unwrap().0;
        assert!(subscribed[2].receive(DEADLINE).unwrap().0 > before, "{group}");
        lab.link(1, &Link::default()).unwrap();
        drop(stream);
    }
}
