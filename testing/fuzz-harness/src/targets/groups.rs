//! IGMP, MLD and multicast packets from pods.

use std::time::{Duration, Instant};

use meshwork_multicast::{Interest, MAX_GROUPS, MAX_SOURCES, Snooper, is_forwarded};
use meshwork_tunnel::decoders::group_flow;

use crate::input::{Input, part};

/// Maximum steps per input.
const MAX_STEPS: usize = 64;

pub(super) fn run(bytes: &[u8]) {
    let (mut snooper, mut now, mut input) = (Snooper::default(), Instant::now(), Input(bytes));
    snooper.set_links(&[1, 2].into(), now);
    for _ in 0..MAX_STEPS {
        if input.is_empty() {
            break;
        }
        let link = u32::from(input.byte() % 4);
        if link == 0 {
            now += Duration::from_secs(input.byte().into());
            snooper.handle_timeout(now);
            continue;
        }
        let packet = input.part();
        snooper.handle(link, packet, now);
        if let Some((source, group)) = group_flow(packet) {
            assert_eq!(source.is_ipv4(), group.is_ipv4());
        }
    }
    let mut counts = [0; 3];
    for (link, group, interest) in snooper.groups() {
        counts[link as usize] += 1;
        assert!(is_forwarded(group) && group.is_multicast());
        assert!(!matches!(interest, Interest::From(sources) if sources.is_empty() || sources.len() > MAX_SOURCES));
    }
    assert!(counts[0] == 0 && counts.into_iter().all(|count| count <= MAX_GROUPS));
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let igmp = |message: &[u8]| {
        let length = 24 + message.len() as u8;
        let header = [0x46, 0xc0, 0, length, 0, 0, 0, 0, 1, 2, 0, 0, 10, 32, 0, 9, 224, 0, 0, 22, 0x94, 4, 0, 0];
        [&[1][..], &part(&[&header[..], message].concat())].concat()
    };
    let mld = |message: &[u8]| {
        let header = [0x60, 0, 0, 0, 0, 8 + message.len() as u8, 0, 1];
        let (from, to, alert) = ([0xfe; 16], [0xff; 16], [58, 0, 5, 2, 0, 0, 1, 0]);
        [&[2][..], &part(&[&header[..], &from, &to, &alert, message].concat())].concat()
    };
    let (group, source) = ([239, 1, 2, 3], [10, 32, 0, 2]);
    let group6 = [0xff, 0x15, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7];
    let record = |kind: u8, sources: u8| [&[0x22, 0, 0, 0, 0, 0, 0, 1, kind, 0, 0, sources][..], &group].concat();
    let all = igmp(&record(4, 0));
    let one = igmp(&[&record(5, 1)[..], &source].concat());
    let older = igmp(&[&[0x16, 0, 0, 0][..], &group].concat());
    let left = igmp(&[&[0x17, 0, 0, 0][..], &group].concat());
    let record6 = |kind: u8| [&[143, 0, 0, 0, 0, 0, 0, 1, kind, 0, 0, 0][..], &group6].concat();
    let older6 = mld(&[&[131, 0, 0, 0, 0, 0, 0, 0][..], &group6].concat());
    let later = [0, 255];
    vec![
        all.clone(),
        [&one[..], &igmp(&[&record(6, 1)[..], &source].concat())].concat(),
        [older, left].concat(),
        [mld(&record6(4)), mld(&record6(3))].concat(),
        [&older6[..], &later, &later].concat(),
    ]
}
