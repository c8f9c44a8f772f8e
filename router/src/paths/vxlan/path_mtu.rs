//! Path MTU discovery for one VXLAN path.
//!
//! Probes are MTU-sized. If two in a row are lost while small ones succeed, the route MTU is lowered, and pods learn it
//! through ICMP from their own node. Three sizes suffice: skipping those in between costs about 5% of throughput.

use std::time::{Duration, Instant};

/// The pod MTU over standard Ethernet, and the IPv6 minimum (RFC 8200, section 5).
const SIZES: [u32; 2] = [1400, 1280];
/// Lost full-size probes that lower the MTU.
const MAX_LOST_PROBES: u32 = 2;
/// Interval between attempts to raise the MTU.
const RAISE_AFTER: Duration = Duration::from_secs(60);

/// The discovery state. Sizes refer to pod packets.
#[derive(Debug, Clone, Copy)]
pub(super) struct PathMtu {
    full: u32,
    pub(super) current: u32,
    lost: u32,
    /// Whether a small probe has succeeded since a large one was lost.
    small_probe_passed: bool,
    raise_at: Option<Instant>,
}

impl PathMtu {
    pub(super) const fn new(full: u32) -> Self {
        Self { full, current: full, lost: 0, small_probe_passed: false, raise_at: None }
    }

    /// The size of the next probe.
    pub(super) fn next_probe_size(&mut self, now: Instant) -> u32 {
        if self.lost > 0 && !self.small_probe_passed {
            return 0;
        }
        if self.is_raise_due(now) {
            self.raise_at = Some(now + RAISE_AFTER);
            return self.above();
        }
        self.current
    }

    pub(super) fn is_raise_due(&self, now: Instant) -> bool {
        self.lost == 0 && self.raise_at.is_some_and(|at| at <= now)
    }

    /// Handles a reply to a probe of `size`. Returns whether the MTU rose.
    pub(super) fn answered(&mut self, size: u32) -> bool {
        if size < self.current {
            self.small_probe_passed = true;
            return false;
        }
        (self.lost, self.small_probe_passed) = (0, false);
        let is_wider = size > self.current;
        self.current = size;
        if self.current == self.full {
            self.raise_at = None;
        }
        is_wider
    }

    /// Handles the loss of a probe of `size`. Returns whether the MTU fell.
    pub(super) fn missed(&mut self, size: u32, now: Instant) -> bool {
        if size != self.current {
            return false;
        }
        self.lost += 1;
        let below = SIZES.iter().copied().find(|size| *size < self.current);
        let Some(below) = below.filter(|_| self.lost >= MAX_LOST_PROBES && self.small_probe_passed) else {
            return false;
        };
        (self.current, self.lost, self.small_probe_passed) = (below, 0, false);
        self.raise_at = Some(now + RAISE_AFTER);
        true
    }

    /// Whether a lost probe may have exceeded the path MTU.
    pub(super) const fn is_uncertain(&self) -> bool {
        self.lost > 0
    }

    fn above(&self) -> u32 {
        SIZES.iter().copied().filter(|size| (self.current + 1..self.full).contains(size)).min().unwrap_or(self.full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes a path with MTU `carries` until the estimate is stable. Returns the number of lost probes.
    fn settle(path_mtu: &mut PathMtu, carries: u32, now: Instant) -> u32 {
        let (mut lost, mut since) = (0, 0);
        while since < 4 {
            let (before, size) = (path_mtu.current, path_mtu.next_probe_size(now));
            if size <= carries {
                path_mtu.answered(size);
            } else {
                lost += 1;
                path_mtu.missed(size, now);
            }
            since = if before == path_mtu.current && !path_mtu.is_uncertain() { since + 1 } else { 0 };
        }
        lost
    }

    #[test]
    fn the_estimate_follows_the_path_mtu_down_and_up() {
        let now = Instant::now();
        for (full, carries, current) in [(1400, 1400, 1400), (1400, 1350, 1280), (8900, 1400, 1400), (8900, 1300, 1280)]
        {
            let mut path_mtu = PathMtu::new(full);
            let lost = settle(&mut path_mtu, carries, now);
            assert_eq!(path_mtu.current, current, "{carries} of {full}");
            assert!(lost <= 4, "{lost}");
            assert_eq!(settle(&mut path_mtu, full, now), 0);
            assert_eq!(path_mtu.current, current, "not at once");
            for step in 1..3 {
                settle(&mut path_mtu, full, now + RAISE_AFTER * 2 * step);
            }
            assert_eq!(path_mtu.current, full);
        }
    }

    #[test]
    fn total_loss_does_not_lower_the_mtu() {
        let (mut path_mtu, now) = (PathMtu::new(1400), Instant::now());
        for _ in 0..20 {
            let size = path_mtu.next_probe_size(now);
            assert!(!path_mtu.missed(size, now));
        }
        assert_eq!(path_mtu.current, 1400);
    }
}
