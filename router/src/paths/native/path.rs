//! Validation and failure detection for the native path to one peer, in one address family (sans-I/O).
//!
//! The underlay can route, or accept as a source, some blocks and not others. Every block of either node therefore has its own
//! state. A probe goes from a local to a remote block and its reply comes back with the addresses swapped, so a reply confirms both
//! blocks in both directions. A loss counts only against the block under test, whose next probe has another partner.

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::datapath::kernel::native::Link;
use crate::datapath::prefixes::subtract;
use crate::paths::vxlan::paths::PROBE_TIMEOUT;

/// With [`MAX_MISSES`] timeouts, this detects a failure within 1.5 s.
const INTERVAL: Duration = Duration::from_millis(750);
const MAX_MISSES: u32 = 3;
/// Losses after which a block that has no better path is probed less often.
const SILENT_AFTER: u32 = 12;
const VALIDATION_INTERVAL: Duration = Duration::from_millis(100);
/// Consecutive replies that validate a block: from its last address and from each quarter. Each failure doubles this, which damps
/// flapping.
const REQUIRED_REPLIES: u32 = 5;
const MAX_DOUBLINGS: u32 = 4;
/// Uptime after which a block's failures are forgotten.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// The pause after [`MAX_MISSES`] probes of a block that is down. It grows by itself each time.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A late reply from a busy peer still counts.
const TOKEN_LIFETIME: Duration = Duration::from_secs(1);

/// A prefix that is validated as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) prefix: IpNet,
    /// What remains of it without the addresses that are delivered elsewhere, in ascending order.
    pub(super) parts: Vec<IpNet>,
    pub(super) last: IpAddr,
}

impl Block {
    /// `None` if nothing remains.
    pub(super) fn new(prefix: IpNet, holes: &[IpNet]) -> Option<Self> {
        let parts = subtract(prefix, holes);
        Some(Self { prefix, last: parts.last()?.broadcast(), parts })
    }

    /// The address for a probe: the last, the first, and then ever finer bisections. A part of the block that the underlay does not
    /// deliver is thus found the sooner, the larger it is.
    fn address(&self, step: u32) -> IpAddr {
        let Some(position) = step.checked_sub(1).map(u32::reverse_bits) else { return self.last };
        let host_bits = u32::from(self.prefix.max_prefix_len() - self.prefix.prefix_len());
        let offset = position.checked_shr(u32::BITS.saturating_sub(host_bits)).unwrap_or_default();
        let address = match self.prefix.network() {
            IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | offset).into(),
            IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | u128::from(offset)).into(),
        };
        let rest = self.parts.iter().find(|part| part.broadcast() >= address);
        rest.map_or(self.last, |part| part.network().max(address))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Local,
    Remote,
}

#[derive(Debug, Clone)]
struct Check {
    side: Side,
    block: Block,
    up_since: Option<Instant>,
    due: Instant,
    /// The send time of the probe that `due` waits for.
    awaited: Option<Instant>,
    /// Consecutive losses, and the send time of the first.
    misses: u32,
    first_miss: Option<Instant>,
    /// Consecutive replies.
    replies: u32,
    failures: u32,
    /// Selects the address to probe. Only a reply advances it, so a block stays down while one of its addresses fails.
    step: u32,
    /// The index of the partner among the usable ones.
    partner: usize,
}

/// A probe to send.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) token: u64,
    pub(super) source: IpAddr,
    pub(super) destination: IpAddr,
    sent: Instant,
}

/// The effects of expired timers.
#[derive(Debug, Default)]
pub(super) struct Tick {
    pub(super) requests: Vec<Request>,
    /// Blocks that went down.
    pub(super) failures: u64,
    /// Whether a block that is up has missed a probe.
    pub(super) is_suspect: bool,
}

#[derive(Debug, Default)]
pub(super) struct Path {
    /// The one in use or under test comes first.
    links: Vec<Link>,
    checks: Vec<Check>,
    requests: VecDeque<Request>,
    /// The send time and RTT of the last answered probe.
    sample: Option<(Instant, Duration)>,
}

impl Path {
    /// Sets the candidate links and the blocks. A block keeps the state of the one that contained it. A new block starts up if it
    /// lies in `inherited`.
    pub(super) fn configure(
        &mut self,
        now: Instant,
        mut links: Vec<Link>,
        blocks: Vec<(Side, Block)>,
        inherited: &[IpNet],
    ) {
        let next_hop = |link: &Link| (link.remote, link.interface, link.gateway);
        match links.iter().position(|link| Some(next_hop(link)) == self.link().map(next_hop)) {
            Some(in_use) => links.rotate_left(in_use),
            None => (self.checks, self.requests, self.sample) = Default::default(),
        }
        self.links = links;
        let before = std::mem::take(&mut self.checks);
        for (index, (side, block)) in blocks.into_iter().enumerate() {
            let known = before.iter().find(|check| check.side == side && check.block.prefix.contains(&block.prefix));
            self.checks.push(match known {
                Some(known) => Check { block, ..known.clone() },
                None => Check {
                    up_since: inherited.iter().any(|prefix| prefix.contains(&block.prefix)).then_some(now),
                    side,
                    block,
                    due: now,
                    awaited: None,
                    misses: 0,
                    first_miss: None,
                    replies: 0,
                    failures: 0,
                    step: 0,
                    partner: index,
                },
            });
        }
    }

    pub(super) fn link(&self) -> Option<&Link> {
        self.links.first()
    }

    /// The link for the reply to a probe that arrived on `interface`.
    pub(super) fn reply_link(&self, interface: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.inputs.contains(&interface))
    }

    /// Whether a probe between these addresses concerns blocks of this path.
    pub(super) fn connects(&self, local: IpAddr, remote: IpAddr) -> bool {
        [(Side::Local, local), (Side::Remote, remote)].iter().all(|(side, address)| {
            self.checks.iter().any(|check| check.side == *side && check.block.prefix.contains(address))
        })
    }

    /// The blocks of one side that are up, or those that are not.
    pub(super) fn blocks(&self, side: Side, is_up: bool) -> impl Iterator<Item = &Block> {
        let matching = self.checks.iter().filter(move |check| check.side == side && check.up_since.is_some() == is_up);
        matching.map(|check| &check.block)
    }

    /// Whether any pod traffic may take the path.
    pub(super) fn is_up(&self) -> bool {
        [Side::Local, Side::Remote].iter().all(|side| self.blocks(*side, true).next().is_some())
    }

    /// Whether probes of a block that is down are being lost, as opposed to its validation being under way.
    pub(super) fn is_failing(&self) -> bool {
        self.checks.iter().any(|check| check.up_since.is_none() && check.misses >= MAX_MISSES)
    }

    /// Whether a block is up only for lack of a better path.
    pub(super) fn is_silent(&self) -> bool {
        self.checks.iter().any(|check| check.up_since.is_some() && check.misses >= MAX_MISSES)
    }

    pub(super) fn sample(&self) -> Option<(Instant, Duration)> {
        self.sample
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.checks.iter().map(|check| check.due).min()
    }

    /// Makes a probe of a working block due. Returns whether there is one.
    pub(super) fn probe_now(&mut self, now: Instant) -> bool {
        let idle = self.checks.iter_mut().find(|check| check.up_since.is_some() && check.awaited.is_none());
        idle.map(|check| check.due = now).is_some()
    }

    /// Runs expired timers. `may_leave` says whether another path is better than one that has lost all probes since that time.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        mut random: impl FnMut() -> u64,
        may_leave: impl Fn(Instant) -> bool,
    ) -> Tick {
        let (mut tick, mut has_paused) = (Tick::default(), false);
        self.requests.retain(|request| now < request.sent + TOKEN_LIFETIME);
        for (index, check) in self.checks.iter_mut().enumerate().filter(|(_, check)| check.due <= now) {
            let Some(sent) = check.awaited.take() else { continue };
            let first_miss = *check.first_miss.get_or_insert(sent);
            (check.misses, check.replies, check.partner) = (check.misses.saturating_add(1), 0, check.partner + 1);
            if check.up_since.is_none() && check.misses.is_multiple_of(MAX_MISSES) {
                check.due = now + MIN_BACKOFF.saturating_mul(check.misses / MAX_MISSES).min(MAX_BACKOFF);
                has_paused |= index == 0;
            } else if check.up_since.is_some() && check.misses >= MAX_MISSES && may_leave(first_miss) {
                (check.up_since, check.misses, check.failures) = (None, MAX_MISSES, check.failures.saturating_add(1));
                tick.failures += 1;
            } else {
                tick.is_suspect |= check.up_since.is_some();
                if check.up_since.is_some() && check.misses >= SILENT_AFTER {
                    check.due = now + MIN_BACKOFF;
                }
            }
        }
        if has_paused && !self.links.is_empty() && self.checks.iter().all(|it| it.up_since.is_none() && it.replies == 0)
        {
            self.links.rotate_left(1);
        }
        for index in 0..self.checks.len() {
            if self.checks[index].due <= now {
                tick.requests.extend(self.probe(now, index, random()));
            }
        }
        self.requests.extend(&tick.requests);
        tick
    }

    fn probe(&mut self, now: Instant, index: usize, token: u64) -> Option<Request> {
        let Check { side, partner, .. } = self.checks[index];
        let others = (0..self.checks.len()).filter(|other| self.checks[*other].side != side);
        let (up, down): (Vec<_>, Vec<_>) = others.partition(|other| self.checks[*other].up_since.is_some());
        let usable = if up.is_empty() { down } else { up };
        let Some(other) = partner.checked_rem(usable.len()).map(|position| usable[position]) else {
            self.checks[index].due = now + MAX_BACKOFF;
            return None;
        };
        // One probe serves two healthy blocks.
        let is_healthy = |check: &Check| check.up_since.is_some() && check.misses == 0 && check.due <= now;
        let is_shared = is_healthy(&self.checks[index]) && is_healthy(&self.checks[other]);
        for waiting in [index].into_iter().chain(is_shared.then_some(other)) {
            (self.checks[waiting].awaited, self.checks[waiting].due) = (Some(now), now + PROBE_TIMEOUT);
        }
        let pair = if side == Side::Local { [index, other] } else { [other, index] };
        let [source, destination] = pair.map(|position| self.checks[position].address());
        Some(Request { token, source, destination, sent: now })
    }

    /// Handles an authentic reply. Returns whether a block came up.
    pub(super) fn handle_reply(&mut self, now: Instant, token: u64) -> bool {
        let position = self.requests.iter().position(|request| request.token == token);
        let Some(Request { source, destination, sent, .. }) = position.and_then(|at| self.requests.remove(at)) else {
            return false;
        };
        self.sample = Some((sent, now.saturating_duration_since(sent)));
        let confirmed = self.checks.iter_mut().filter(|check| [source, destination].contains(&check.address()));
        confirmed.fold(false, |came_up, check| check.confirm(now, sent) | came_up)
    }
}

impl Check {
    fn address(&self) -> IpAddr {
        self.block.address(self.step)
    }

    /// Returns whether the block came up.
    fn confirm(&mut self, now: Instant, sent: Instant) -> bool {
        (self.awaited, self.misses, self.first_miss, self.step) = (None, 0, None, self.step.wrapping_add(1));
        self.replies = self.replies.saturating_add(1);
        let comes_up = self.up_since.is_none() && self.replies >= REQUIRED_REPLIES << self.failures.min(MAX_DOUBLINGS);
        self.up_since = self.up_since.or(comes_up.then_some(now));
        if self.up_since.is_some_and(|since| now >= since + STABLE_AFTER) {
            self.failures = 0;
        }
        self.due = sent + if self.up_since.is_some() { INTERVAL } else { VALIDATION_INTERVAL };
        comes_up
    }
}

#[cfg(test)]
#[path = "path_tests.rs"]
mod tests;
