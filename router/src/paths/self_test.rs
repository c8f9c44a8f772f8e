//! Schedules the encryption self-test ([`super::capture`]) for one peer after another, and holds its result.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4AddrRange};
use meshwork_api::fault::{Fault, code};
use meshwork_api::model::{EncryptionTest, EncryptionTestResult, Path, PathKind};
use meshwork_wire::PeerId;

use super::capture::{Captured, TestPacket, capture};
use super::monitor::PathMonitor;
use super::native::NativeRouting;
use crate::ipam::allocator::View;
use crate::ipam::first_v4;
use crate::ipam::owners::prefixes_of;
use crate::membership::Mesh;

/// A test sends a few packets and briefly copies all small ones.
const INTERVAL: Duration = Duration::from_secs(60);

/// Used while there is no peer, after a leak and after an inconclusive test.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Inconclusive tests in a row that are retried early. A host that cannot capture packets never has another result.
const MAX_RETRIES: u32 = 3;

/// Leaks in a row before a report, because a path may change during one test.
const MIN_LEAKS: u32 = 2;

/// A relayed path counts as used if it has sent more than this since the previous test, whose own packets are smaller.
const MIN_RELAYED_BYTES: u64 = 1024;

pub(crate) struct Outcome {
    at: Instant,
    peer: String,
    seen: Result<Captured, String>,
    is_vxlan: bool,
}

pub(crate) struct SelfTest {
    next: Instant,
    started: usize,
    is_running: bool,
    latest: Option<Outcome>,
    leaks: u32,
    inconclusive: u32,
    /// The bytes that each relayed path had sent at the previous test.
    relayed: BTreeMap<PeerId, u64>,
}

impl SelfTest {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            next: now + RETRY_INTERVAL,
            started: 0,
            is_running: false,
            latest: None,
            leaks: 0,
            inconclusive: 0,
            relayed: BTreeMap::new(),
        }
    }

    /// Returns a test if one is due. It blocks, and its outcome goes to [`Self::finished`].
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        mesh: &Mesh,
        view: &View,
        own: &[IpAddr],
        (paths, native): (&PathMonitor, &NativeRouting),
    ) -> Option<impl FnOnce() -> Outcome + use<>> {
        if now < self.next {
            return None;
        }
        self.next = now + RETRY_INTERVAL;
        let (path, range) = (self.next_path(paths.up().collect())?, mesh.config().range4);
        let to = prefixes_of(mesh, view, path.peer).into_iter().find_map(|prefix| match prefix {
            // The first and last address of the range belong to the datapath probe and stay on this node.
            IpNet::V4(prefix) => Ipv4AddrRange::new(prefix.network(), prefix.broadcast())
                .rfind(|address| ![range.network(), range.broadcast()].contains(address)),
            IpNet::V6(_) => None,
        });
        let (peer, is_vxlan) = (path.nickname.clone(), path.kind == PathKind::Vxlan);
        // Only packets from pod addresses can take a native route.
        let [pod, routed] = native.test_addresses(path.peer);
        let test = TestPacket {
            from: pod.or(first_v4(own))?,
            to: routed.or(to)?,
            endpoint: path.endpoint.filter(|_| !is_vxlan),
        };
        if std::mem::replace(&mut self.is_running, true) {
            return None;
        }
        self.started += 1;
        Some(move || {
            let mut marks = [[0; 32]; 2];
            crate::support::random::fill(marks.as_flattened_mut());
            let seen = capture(test, marks).map_err(|error| error.to_string());
            Outcome { at: Instant::now(), peer, seen, is_vxlan }
        })
    }

    /// Takes the paths in turn. Unused relayed ones are left out if there are others, because a test would make both ends
    /// probe and punch holes, at a cost of over 20 KB.
    fn next_path<'a>(&mut self, all: Vec<&'a Path>) -> Option<&'a Path> {
        let relayed = all.iter().filter(|path| path.kind == PathKind::Relay).map(|path| (path.peer, path.sent_bytes));
        let before = std::mem::replace(&mut self.relayed, relayed.collect());
        let sent = |path: &Path| path.sent_bytes.saturating_sub(before.get(&path.peer).copied().unwrap_or(0));
        let cheap = all.iter().copied().filter(|path| path.kind != PathKind::Relay || sent(path) > MIN_RELAYED_BYTES);
        let paths = Some(cheap.collect::<Vec<_>>()).filter(|cheap| !cheap.is_empty()).unwrap_or(all);
        paths.get(self.started.checked_rem(paths.len())?).copied()
    }

    pub(crate) fn finished(&mut self, outcome: Outcome) {
        self.leaks = if outcome.seen == Ok(Captured::Unencrypted) && !outcome.is_vxlan { self.leaks + 1 } else { 0 };
        let is_conclusive = matches!(outcome.seen, Ok(Captured::Encrypted | Captured::Unencrypted));
        self.inconclusive = if is_conclusive { 0 } else { self.inconclusive.saturating_add(1) };
        let retries = self.leaks > 0 || (1..=MAX_RETRIES).contains(&self.inconclusive);
        self.next = outcome.at + if retries { RETRY_INTERVAL } else { INTERVAL };
        (self.is_running, self.latest) = (false, Some(outcome));
    }

    pub(crate) fn report(&self) -> Option<EncryptionTest> {
        let Outcome { at, peer, seen, .. } = self.latest.as_ref()?;
        let (seen, reason) = match seen {
            Ok(Captured::Encrypted) => (EncryptionTestResult::Sealed, ""),
            Ok(Captured::Unencrypted) => (EncryptionTestResult::Clear, ""),
            Ok(Captured::Nothing) => (EncryptionTestResult::Nothing, "the test packet was not captured"),
            Err(error) => (EncryptionTestResult::Nothing, error.as_str()),
        };
        Some(EncryptionTest { seen, peer: peer.clone(), age_s: at.elapsed().as_secs_f64(), reason: reason.to_owned() })
    }

    pub(crate) fn fault(&self) -> Option<Fault> {
        let peer = &self.latest.as_ref().filter(|_| self.leaks >= MIN_LEAKS)?.peer;
        let cause = format!("packets to {peer} leave this host unencrypted against its settings");
        Some(Fault::new(code::UNENCRYPTED_TRAFFIC, cause).with_remedy("stop meshd and check the routes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leak_and_the_first_inconclusive_tests_are_retried_early() {
        use Captured::{Encrypted, Nothing, Unencrypted};
        let (at, mut test) = (Instant::now(), SelfTest::new(Instant::now()));
        let delays = [Unencrypted, Nothing, Nothing, Nothing, Nothing, Encrypted, Nothing].map(|seen| {
            test.finished(Outcome { at, peer: "h2".to_owned(), seen: Ok(seen), is_vxlan: false });
            (test.next - at).as_secs()
        });
        assert_eq!(delays, [5, 5, 5, 5, 60, 60, 5]);
    }

    #[test]
    fn only_a_repeated_leak_outside_vxlan_is_a_fault() {
        let (at, mut test) = (Instant::now(), SelfTest::new(Instant::now()));
        for (is_vxlan, is_fault) in [(false, false), (true, false), (false, false), (false, true)] {
            test.finished(Outcome { at, peer: "h2".to_owned(), seen: Ok(Captured::Unencrypted), is_vxlan });
            assert_eq!(test.fault().is_some(), is_fault);
        }
    }
}
