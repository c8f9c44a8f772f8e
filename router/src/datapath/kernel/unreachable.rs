//! Counts pod traffic with the peers that gossip cannot reach. No I/O.
//!
//! A silent peer alone is no fault: it may be switched off, or its kernel may still forward VXLAN without its daemon. Only
//! the firewall sees on every kind of path whether pods need that peer, and whether they get replies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use meshwork_api::health::PROBE_LINK;
use meshwork_wire::PeerId;

use super::desired::Overlay;
use super::layout::UNREACHABLE;
use super::ruleset::Action::{Accept, Statement};
use super::ruleset::{FAMILIES, Interface, Ruleset, literal};

const SENT: &str = "to_unreachable_peers";
const RECEIVED: &str = "from_unreachable_peers";

/// The interval between reads of the counters while there are such peers.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(2);
/// Bridges the pauses between a client's retries.
const HOLD_TIME: Duration = Duration::from_secs(10);

pub(super) fn add_rules(rules: &mut Ruleset, overlay: &Overlay, peers: &BTreeSet<PeerId>) {
    [SENT, RECEIVED].into_iter().for_each(|counter| rules.counter(counter));
    rules.chain_if(UNREACHABLE, !peers.is_empty());
    if peers.is_empty() {
        return;
    }
    // The health probe's addresses can lie in any node's block.
    for direction in ["iifname", "oifname"] {
        rules.add(UNREACHABLE, format!("{direction} {}", Interface::Named(PROBE_LINK)), Accept);
    }
    // After a restart, a peer's prefixes may be unknown. They are then among those that no reachable node has.
    let are_known = peers.iter().all(|peer| overlay.peers.contains_key(peer));
    let listed = overlay.peers.iter().filter(|(peer, _)| peers.contains(peer) == are_known).flat_map(|(_, own)| own);
    let listed = IpNet::aggregate(&listed.chain(overlay.local.iter().filter(|_| !are_known)).copied().collect());
    for (ip, family) in FAMILIES {
        let Some(listed) = literal(ip.select(&listed)) else { continue };
        for (field, counter) in [("daddr", SENT), ("saddr", RECEIVED)] {
            let operator = if are_known { String::new() } else { format!(" @overlay{family} {ip} {field} !=") };
            rules.add(
                UNREACHABLE,
                format!("{ip} {field}{operator} {listed}"),
                Statement(&format!("counter name {counter}")),
            );
        }
    }
}

/// Follows the two counters.
#[derive(Default)]
pub(super) struct UnansweredTraffic {
    counts: Option<[u64; 2]>,
    /// The last two reads since any reply that found new packets, the latest first.
    sent_at: [Option<Instant>; 2],
}

impl UnansweredTraffic {
    pub(super) fn record(&mut self, now: Instant, counters: &BTreeMap<String, u64>) {
        let [sent, received] = [SENT, RECEIVED].map(|name| counters.get(name).copied().unwrap_or_default());
        match self.counts.replace([sent, received]) {
            Some([_, before]) if received > before => self.sent_at = [None; 2],
            Some([before, _]) if sent > before => {
                self.sent_at = [Some(now), self.sent_at[0].filter(|at| now < *at + HOLD_TIME)]
            }
            _ => {}
        }
    }

    /// One read is not enough, because the reply may have been on its way.
    pub(super) fn is_present(&self, now: Instant) -> bool {
        matches!(self.sent_at, [Some(latest), Some(_)] if now < latest + HOLD_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_packets_without_a_reply_count() {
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
            traffic.record(now, &[(SENT.to_owned(), sent), (RECEIVED.to_owned(), received)].into());
            assert_eq!(traffic.is_present(now), expected, "{why}");
        }
    }
}
