use std::time::Duration;

use proptest::prelude::*;

use super::*;

const LANE: Lane = Lane::of_queue(0);
const BULK: usize = 62_000;

/// Queues an IPv4 packet that starts with its flow and sequence number.
fn push(queue: &mut FlowQueue, [flow, sequence]: [u8; 2], length: usize, class: u8, now: Instant) {
    let mut bytes = vec![0; length];
    bytes[..2].copy_from_slice(&[flow, sequence]);
    bytes[VNET_HEADER_LEN..][..2].copy_from_slice(&[0x45, class]);
    queue.enqueue(flow.into(), LANE, &[IoSlice::new(&bytes)], now);
}

#[test]
fn sparse_flow_overtakes_a_backlog_and_bulk_flows_share_by_bytes() {
    let (mut queue, now) = (FlowQueue::default(), Instant::now());
    (0..20).for_each(|_| push(&mut queue, [0, 0], BULK, 0, now));
    (0..1000).for_each(|_| push(&mut queue, [1, 0], 1400, 0, now));
    assert!(!queue.wants(LANE, 0) && queue.wants(Lane::MAIN, 0));
    let mut sent = [0; 2];
    for _ in 0..6 {
        queue.finish_round(now, |_, bytes| sent[usize::from(bytes[0])] += bytes.len());
    }
    assert!(sent[0].abs_diff(sent[1]) < 2 * BULK && queue.wants(LANE, 0), "{sent:?}");
    push(&mut queue, [2, 0], 100, 0, now);
    let mut order = Vec::new();
    queue.finish_round(now, |_, bytes| order.push(bytes[0]));
    assert_eq!(order[0], 2);
}

#[test]
fn burst_on_one_lane_is_queued_only_if_it_persists() {
    let (mut queue, start) = (FlowQueue::default(), Instant::now());
    for (now, is_bypassed) in [(start, true), (start + MAX_BURST, true), (start + MAX_BURST, false)] {
        assert!(queue.bypass(LANE, ROUND_BYTES));
        assert_eq!(queue.bypass(LANE, BULK), is_bypassed);
        assert!(!queue.wants(LANE, BURST_BYTES));
        queue.finish_round(now, |_, _| {});
    }
}

/// Keeps three rounds of packets queued for 400 ms. Returns the milliseconds of each drop and each mark.
fn standing_queue(class: u8, round_ms: usize) -> [Vec<u64>; 2] {
    let (mut queue, start, mut queued) = (FlowQueue::default(), Instant::now(), 0);
    let [mut drops, mut marks] = [Vec::new(), Vec::new()];
    for time in (0..400).step_by(round_ms) {
        let now = start + Duration::from_millis(time);
        (queued..3 * ROUND_BYTES.div_ceil(BULK)).for_each(|_| push(&mut queue, [0, 0], BULK, class, now));
        let dropped =
            queue.finish_round(now, |_, bytes| marks.extend((bytes[VNET_HEADER_LEN + 1] == 3).then_some(time)));
        drops.extend((0..dropped).map(|_| time));
        queued = queue.buckets[0].entries.len();
    }
    [drops, marks]
}

#[test]
fn standing_delay_is_signalled_at_a_rising_rate() {
    // One interval after the first late packet, and then after 100 ms / sqrt(count).
    let signals = vec![110, 210, 290, 340, 390];
    assert_eq!(standing_queue(0, 10), [signals.clone(), Vec::new()]);
    assert_eq!(standing_queue(2, 10), [Vec::new(), signals]);
    assert!(standing_queue(0, 1).iter().all(Vec::is_empty));
    assert!(standing_queue(0, 110).iter().all(Vec::is_empty), "stalls");
}

proptest! {
    #[test]
    fn bursts_keep_their_order_and_lose_nothing(
        packets in prop::collection::vec((0_u8..4, 40..BULK, prop::bool::weighted(0.1)), 1..80),
    ) {
        let (mut queue, now) = (FlowQueue::default(), Instant::now());
        let (mut offered, mut sent) = (Vec::new(), Vec::new());
        for (sequence, (flow, length, ends_round)) in (0..).zip(packets) {
            offered.push([flow, sequence]);
            match queue.bypass(Lane::of_queue(flow.into()), length) {
                true => sent.push([flow, sequence]),
                false => push(&mut queue, [flow, sequence], length, 0, now),
            }
            if ends_round {
                queue.finish_round(now, |_, bytes| sent.push([bytes[0], bytes[1]]));
            }
        }
        while !queue.is_empty() {
            queue.finish_round(now, |_, bytes| sent.push([bytes[0], bytes[1]]));
        }
        offered.sort_unstable();
        sent.sort_by_key(|[flow, _]| *flow);
        prop_assert_eq!((sent, queue.lane_memory), (offered, [0; LANES]));
    }
}
