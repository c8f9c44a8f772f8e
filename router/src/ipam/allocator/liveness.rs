//! The liveness marker, which lets a restart skip startup recovery and lets a process detect its own suspension.
//!
//! It is a runtime file with the database revision and the time when the process last ran. A process resumes if it
//! finds that revision, in the same boot, before peers can have declared the node dead.
//!
//! Invariants:
//! - No effect of a revision is released before the marker names it. A write is announced first, so a process killed
//!   during it can be resumed from either state.
//! - There is no marker during startup recovery, so the next process must also consult the witnesses.

use std::path::{Path, PathBuf};
use std::time::Duration;

use meshwork_ipam::{BootId, MAX_ABSENCE};
use meshwork_state::Revision;
use meshwork_sys::boot;
use meshwork_wire::frame;
use serde::{Deserialize, Serialize};

use crate::support::runtime_files;

/// A quarter of the absence after which recovery is required.
pub(super) const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum file size.
const MAX_BYTES: usize = 128;

/// The file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    boot: BootId,
    revision: Revision,
    /// The next revision may be on disk, but has had no effects.
    writes: bool,
    /// Time since boot when the process last ran.
    awake: Duration,
}

impl Marker {
    /// Whether a process that finds `revision` on disk may resume.
    fn is_followed_by(&self, revision: Revision, boot: BootId, now: Duration) -> bool {
        let is_last = revision == self.revision || (self.writes && revision == self.revision.next());
        let away = now.checked_sub(self.awake);
        is_last && boot == self.boot && away.is_some_and(|away| away <= MAX_ABSENCE)
    }
}

/// Returns the time since boot.
pub(super) type Clock = Box<dyn Fn() -> Duration + Send>;

/// Reads and writes the marker.
pub struct LivenessMarker {
    path: PathBuf,
    /// Without a boot id, no marker is written.
    boot: Option<BootId>,
    clock: Clock,
    written: Option<Marker>,
    /// No file exists, not even from the previous process.
    is_withdrawn: bool,
    awake: Duration,
}

impl LivenessMarker {
    /// The marker next to this control socket.
    #[must_use]
    pub fn beside(socket: &Path) -> Self {
        let boot = boot::id()
            .inspect_err(
                |error| tracing::warn!(%error, "cannot read the boot id; every start will be treated as a reboot"),
            )
            .ok();
        Self::new(socket, boot, Box::new(boot::age))
    }

    pub(super) fn new(socket: &Path, boot: Option<BootId>, clock: Clock) -> Self {
        let awake = clock();
        Self { path: runtime_files::beside(socket, "alive"), boot, clock, written: None, is_withdrawn: false, awake }
    }

    /// Whether a process that finds `revision` on disk may resume. Call this before writing a marker.
    #[must_use]
    pub fn is_followed_by(&self, revision: Revision) -> bool {
        let written: Option<Marker> = runtime_files::read(&self.path, MAX_BYTES);
        written.zip(self.boot).is_some_and(|(written, boot)| written.is_followed_by(revision, boot, (self.clock)()))
    }

    /// Whether the process was suspended long enough to be declared dead. Must be called at least every
    /// [`RENEW_INTERVAL`].
    pub(super) fn was_suspended(&mut self) -> bool {
        let now = (self.clock)();
        now.saturating_sub(std::mem::replace(&mut self.awake, now)) > MAX_ABSENCE
    }

    /// Announces the next revision.
    pub(super) fn announce(&mut self) {
        if let Some(written) = self.written {
            self.write(Marker { writes: true, ..written });
        }
    }

    /// Records the revision on disk, unless the marker is still fresh.
    pub(super) fn leave(&mut self, revision: Revision) {
        let Some(boot) = self.boot else { return };
        let marker = Marker { boot, revision, writes: false, awake: self.awake };
        let is_fresh = |written: Marker| {
            let age = marker.awake.saturating_sub(written.awake);
            Marker { awake: marker.awake, ..written } == marker && age < RENEW_INTERVAL
        };
        if !self.written.is_some_and(is_fresh) {
            self.write(marker);
        }
    }

    /// Removes the marker.
    pub(super) fn withdraw(&mut self) {
        if std::mem::replace(&mut self.is_withdrawn, true) {
            return;
        }
        self.written = None;
        if let Err(error) = runtime_files::remove(&self.path) {
            tracing::error!(%error, path = %self.path.display(), "failed to remove the liveness marker; delete it before the next start");
        }
    }

    fn write(&mut self, marker: Marker) {
        match runtime_files::replace(&self.path, &marker) {
            Ok(()) => (self.written, self.is_withdrawn) = (Some(marker), false),
            Err(error) => {
                tracing::warn!(%error, path = %self.path.display(), "failed to write the liveness marker; the next start will be treated as a reboot");
                self.withdraw();
            }
        }
    }
}

/// Decodes and re-encodes a marker, for fuzzing.
#[doc(hidden)]
#[must_use]
pub fn sign_again(bytes: &[u8]) -> Option<Vec<u8>> {
    frame::decode::<Marker>(bytes, MAX_BYTES).ok().map(|marker| frame::encode(&marker))
}

/// A seed for fuzzing.
#[doc(hidden)]
#[must_use]
pub fn some_sign() -> Vec<u8> {
    let revision = Revision { run: [3; 16], sequence: 300 };
    frame::encode(&Marker { boot: [7; 16], revision, writes: true, awake: Duration::from_millis(90_500) })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const BOOT: BootId = [7; 16];
    const LAST: Revision = Revision { run: [1; 16], sequence: 40 };

    /// A machine with a clock in seconds.
    struct Machine {
        runtime: tempfile::TempDir,
        clock: Arc<AtomicU64>,
    }

    impl Machine {
        fn new() -> Self {
            let runtime = tempfile::tempdir().expect("a directory");
            Self { runtime, clock: Arc::new(AtomicU64::new(100)) }
        }

        fn run(&self, boot: BootId) -> LivenessMarker {
            let clock = Arc::clone(&self.clock);
            let seconds = move || Duration::from_secs(clock.load(Ordering::Relaxed));
            LivenessMarker::new(&self.runtime.path().join("meshd.sock"), Some(boot), Box::new(seconds))
        }

        fn pass(&self, seconds: u64) {
            self.clock.fetch_add(seconds, Ordering::Relaxed);
        }

        fn resumes(&self, revision: Revision) -> bool {
            self.run(BOOT).is_followed_by(revision)
        }
    }

    #[test]
    fn a_quick_restart_with_the_same_revision_and_boot_resumes() {
        let machine = Machine::new();
        assert!(!machine.resumes(LAST), "there is no marker");
        machine.run(BOOT).leave(LAST);
        machine.pass(MAX_ABSENCE.as_secs());
        assert!(machine.resumes(LAST));
        assert!(!machine.run([8; 16]).is_followed_by(LAST), "another boot");
        machine.pass(1);
        assert!(!machine.resumes(LAST), "too late");
        machine.clock.store(99, Ordering::Relaxed);
        assert!(!machine.resumes(LAST), "a clock that went back tells nothing");
    }

    #[test]
    fn a_different_revision_indicates_a_replaced_disk() {
        let machine = Machine::new();
        machine.run(BOOT).leave(LAST);
        let older = Revision { sequence: LAST.sequence - 1, ..LAST };
        for other in [older, LAST.next(), Revision { run: [2; 16], ..LAST }] {
            assert!(!machine.resumes(other), "{other:?}");
        }
        assert!(machine.resumes(LAST));
    }

    #[test]
    fn a_crash_during_a_write_resumes_only_from_the_old_or_new_revision() {
        let machine = Machine::new();
        let mut run = machine.run(BOOT);
        run.leave(LAST);
        run.announce();
        assert!(machine.resumes(LAST) && machine.resumes(LAST.next()));
        assert!(!machine.resumes(LAST.next().next()) && !machine.resumes(Revision { run: [2; 16], ..LAST.next() }));
        run.leave(LAST.next());
        assert!(machine.resumes(LAST.next()) && !machine.resumes(LAST), "what followed from it is out");
    }

    #[test]
    fn an_unconfirmed_incarnation_is_not_resumed() {
        let machine = Machine::new();
        let mut run = machine.run(BOOT);
        run.leave(LAST);
        run.withdraw();
        run.announce();
        assert!(!machine.resumes(LAST) && !machine.resumes(LAST.next()));
        run.leave(LAST);
        assert!(machine.resumes(LAST));
    }

    #[test]
    fn a_marker_that_cannot_be_renewed_is_removed() {
        let machine = Machine::new();
        let mut run = machine.run(BOOT);
        run.leave(LAST);
        fs::create_dir(machine.runtime.path().join("meshd.sock.alive.new")).expect("something in the way");
        run.announce();
        assert!(!machine.resumes(LAST) && !machine.resumes(LAST.next()));
    }

    #[test]
    fn marker_renewal_is_rate_limited() {
        let machine = Machine::new();
        let mut run = machine.run(BOOT);
        let path = machine.runtime.path().join("meshd.sock.alive");
        run.leave(LAST);
        let first = fs::read(&path).expect("a sign");
        let mut written = BTreeSet::from([first]);
        for _ in 0..60 {
            machine.pass(1);
            assert!(!run.was_suspended());
            run.leave(LAST);
            written.insert(fs::read(&path).expect("a sign"));
            assert!(machine.resumes(LAST));
        }
        assert_eq!(written.len(), 1 + 60 / RENEW_INTERVAL.as_secs() as usize);
    }

    #[test]
    fn a_malformed_marker_is_ignored() {
        let machine = Machine::new();
        machine.run(BOOT).leave(LAST);
        let path = machine.runtime.path().join("meshd.sock.alive");
        let sound = fs::read(&path).expect("a sign");
        for length in 0..sound.len() {
            fs::write(&path, &sound[..length]).expect("written");
            assert!(!machine.resumes(LAST), "{length} bytes");
        }
        for content in [vec![0xff; 40], vec![1; 1 << 20], [&sound[..], &[0]].concat()] {
            fs::write(&path, content).expect("written");
            assert!(!machine.resumes(LAST));
        }
        fs::write(&path, sound).expect("written");
        assert!(machine.resumes(LAST));
    }

    #[test]
    fn a_stall_is_detected_on_resume() {
        let machine = Machine::new();
        let mut run = machine.run(BOOT);
        machine.pass(MAX_ABSENCE.as_secs());
        assert!(!run.was_suspended());
        machine.pass(MAX_ABSENCE.as_secs() + 1);
        assert!(run.was_suspended() && !run.was_suspended());
    }
}
