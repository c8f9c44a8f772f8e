//! Counts the traffic with peers that gossip cannot reach. No I/O.
//!
//! A silent peer alone is no fault: it may be switched off, or its kernel may still forward VXLAN without its daemon. Only
//! the firewall sees on every kind of path whether anything needs that peer, and whether it gets replies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use super::desired::{Features, Overlay};
use super::layout::{FROM_UNREACHABLE, TO_UNREACHABLE};
use super::probe::ProbeAddresses;
use super::ruleset::Action::{Accept, Statement};
use super::ruleset::{FAMILIES, Ip, Ruleset, TUN, literal};

/// The counters for the tunnel and for the other paths. They are apart because a stopped daemon's kernel replies only on the latter.
const SENT: [&str; 2] = ["to_unreachable_encrypted", "to_unreachable_plain"];
const RECEIVED: [&str; 2] = ["from_unreachable_encrypted", "from_unreachable_plain"];

/// The interval between reads of the counters while there are such peers.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Bridges the pauses between a client's retries.
const HOLD_TIME: Duration = Duration::from_secs(10);

pub(super) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, features: &Features) {
    let peers = &features.unreachable;
    for (chain, direction, interface, field, counters) in [
        (TO_UNREACHABLE, "original", "oifname", "daddr", SENT),
        (FROM_UNREACHABLE, "reply", "iifname", "saddr", RECEIVED),
    ] {
        counters.into_iter().for_each(|counter| rules.counter(counter));
        rules.chain_if(chain, !peers.is_empty());
        if peers.is_empty() {
            continue;
        }
        // The health probe's addresses can lie in any node's block.
        for ProbeAddresses { pod, mirror } in ProbeAddresses::of(overlay.range4, overlay.range6) {
            rules.add(chain, format!("{} {field} {{ {pod}, {mirror} }}", Ip::of(pod)), Accept);
        }
        let mut count = |is_plain: bool, addresses: String| {
            let (operator, counter) = (if is_plain { "!=" } else { "==" }, counters[usize::from(is_plain)]);
            let matches = format!("{addresses} {interface} {operator} {TUN} ct direction {direction}");
            rules.add(chain, matches, Statement(&format!("counter name {counter}")));
        };
        let hosts =
            peers.iter().filter_map(|peer| features.nodes.as_ref()?.peers.get(peer)).flat_map(|it| &it.addresses);
        for (ip, family) in FAMILIES {
            if let Some(pods) = match_pods(overlay, features, (ip, family), field) {
                count(false, pods.clone());
                count(true, pods);
            }
            if let Some(hosts) = literal(ip.select(hosts.clone())) {
                count(false, format!("{ip} {field} {hosts}"));
            }
        }
    }
}

/// After a restart, a peer's prefixes may be unknown. They are then among those that no reachable node has.
fn match_pods(overlay: &Overlay, features: &Features, (ip, family): (Ip, u8), field: &str) -> Option<String> {
    let prefixes = |of_unreachable| {
        let peers = overlay.peers.iter().filter(move |(peer, _)| features.unreachable.contains(peer) == of_unreachable);
        peers.flat_map(|(_, prefixes)| prefixes)
    };
    if features.unreachable.iter().all(|peer| overlay.peers.contains_key(peer)) {
        return Some(format!("{ip} {field} {}", literal(IpNet::aggregate(&ip.select(prefixes(true))))?));
    }
    let reachable = literal(IpNet::aggregate(&ip.select(prefixes(false).chain(&overlay.local))))?;
    Some(format!("{ip} {field} @overlay{family} {ip} {field} != {reachable}"))
}

/// Follows each pair of counters.
#[derive(Default)]
pub(super) struct UnansweredTraffic([Readings; 2]);

#[derive(Default)]
struct Readings {
    counts: Option<[u64; 2]>,
    /// The last two reads since any reply that found new packets, the latest first.
    sent_at: [Option<Instant>; 2],
}

impl UnansweredTraffic {
    pub(super) fn record(&mut self, now: Instant, counters: &BTreeMap<String, u64>) {
        for (index, Readings { counts, sent_at }) in self.0.iter_mut().enumerate() {
            let [sent, received] =
                [SENT, RECEIVED].map(|names| counters.get(names[index]).copied().unwrap_or_default());
            match counts.replace([sent, received]) {
                Some([_, before]) if received > before => *sent_at = [None; 2],
                Some([before, _]) if sent > before => {
                    *sent_at = [Some(now), sent_at[0].filter(|at| now < *at + HOLD_TIME)];
                }
                _ => {}
            }
        }
    }

    /// One read is not enough, because the reply may have been on its way.
    pub(super) fn is_present(&self, now: Instant) -> bool {
        self.0.iter().any(|it| matches!(it.sent_at, [Some(latest), Some(_)] if now < latest + HOLD_TIME))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_packets_without_a_reply_on_their_path_count() {
        let (start, mut traffic) = (Instant::now(), UnansweredTraffic::default());
        for (second, sent, received, expected, why) in [
            (0, 50, 0, false, "an inherited count"),
            (2, 51, 0, false, "one packet"),
            (4, 52, 0, true, "a retry"),
            (6, 0, 0, true, "a firewall flush"),
            (14, 0, 0, false, "the client gave up"),
            (16, 1, 0, false, "a new client"),
            (18, 2, 0, true, "its retry"),
            (20, 3, 1, false, "a reply"),
        ] {
            let now = start + Duration::from_secs(second);
            let counts = [(SENT[0], sent), (RECEIVED[0], received), (SENT[1], second), (RECEIVED[1], second)];
            traffic.record(now, &counts.map(|(name, count)| (name.to_owned(), count)).into());
            assert_eq!(traffic.is_present(now), expected, "{why}");
        }
    }
}
