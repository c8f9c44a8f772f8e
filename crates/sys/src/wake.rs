//! An eventfd that interrupts other threads' waits.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, epoll, eventfd};
use rustix::io::Errno;

/// A level-triggered stop signal. It stays set until [`Wake::silence`] is called.
#[derive(Debug)]
pub struct Wake(OwnedFd);

/// The result of a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ready {
    /// A descriptor is readable or has a pending error.
    Readable,
    /// [`Wake::ring`] was called.
    Rung,
    /// The timeout expired.
    TimedOut,
}

impl Wake {
    /// Creates an unset signal.
    pub fn new() -> io::Result<Self> {
        Ok(Self(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
    }

    /// Interrupts current and future waits. The write fails only if the signal is already set.
    pub fn ring(&self) {
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Clears the signal for reuse.
    pub fn silence(&self) {
        // Fails only if the counter is already zero.
        let _ = rustix::io::read(&self.0, &mut [0_u8; 8]);
    }

    /// Waits until `fd` is readable, the signal is set or `timeout` expires.
    pub fn wait_readable(&self, fd: BorrowedFd<'_>, timeout: Option<Duration>) -> io::Result<Ready> {
        poll(&mut [poll_entry(fd), poll_entry(self.0.as_fd())], timeout)
    }

    /// Creates a reusable poll set.
    pub fn watch<'a>(&'a self, fds: impl IntoIterator<Item = BorrowedFd<'a>>) -> Watched<'a> {
        let entries = fds.into_iter().chain([self.0.as_fd()]).map(poll_entry).collect();
        Watched { entries }
    }
}

/// A level-triggered epoll set. Unlike with [`Watched`], idle descriptors cost nothing.
#[derive(Debug)]
pub struct ReadySet(OwnedFd);

impl ReadySet {
    /// Creates a set whose waits `wake` interrupts.
    pub fn new(wake: &Wake) -> io::Result<Self> {
        let set = Self(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        set.add(wake.0.as_fd(), 0)?;
        Ok(set)
    }

    /// Watches `fd`, which is reported by the bits in `mask`.
    pub fn add(&self, fd: BorrowedFd<'_>, mask: u64) -> io::Result<()> {
        Ok(epoll::add(&self.0, fd, epoll::EventData::new_u64(mask), epoll::EventFlags::IN)?)
    }

    /// The masks of the descriptors that are readable or have an error.
    pub fn poll(&self) -> io::Result<u64> {
        self.ready(Some(&Timespec::default()))
    }

    /// Like [`Self::poll`], but waits for a descriptor or an interruption.
    pub fn wait(&self) -> io::Result<u64> {
        self.ready(None)
    }

    fn ready(&self, timeout: Option<&Timespec>) -> io::Result<u64> {
        let mut events = [MaybeUninit::<epoll::Event>::uninit(); 64];
        match epoll::wait(&self.0, &mut events, timeout) {
            Err(Errno::INTR) => Ok(0),
            result => Ok(result?.0.iter().map(|event| event.data).fold(0, |all, mask| all | mask.u64())),
        }
    }
}

/// A poll set created by [`Wake::watch`].
#[derive(Debug)]
pub struct Watched<'a> {
    /// The last entry is the eventfd.
    entries: Vec<PollFd<'a>>,
}

impl Watched<'_> {
    /// Waits until a descriptor is readable, the signal is set or `timeout` expires.
    pub fn wait(&mut self, timeout: Option<Duration>) -> io::Result<Ready> {
        poll(&mut self.entries, timeout)
    }

    /// Whether the descriptor at this index was readable in the last wait.
    #[must_use]
    pub fn was_ready(&self, place: usize) -> bool {
        self.entries.get(place).is_some_and(|entry| !entry.revents().is_empty())
    }
}

/// The last entry is the eventfd.
fn poll(entries: &mut [PollFd<'_>], timeout: Option<Duration>) -> io::Result<Ready> {
    // The extra millisecond keeps a caller with a very short timeout from spinning.
    let timeout = timeout.and_then(|limit| limit.saturating_add(Duration::from_millis(1)).try_into().ok());
    let count = match rustix::event::poll(entries, timeout.as_ref()) {
        Err(Errno::INTR) => return Ok(Ready::TimedOut),
        count => count?,
    };
    let rung = entries.last().is_some_and(|own| !own.revents().is_empty());
    Ok(match (rung, count) {
        (true, _) => Ready::Rung,
        (false, 0) => Ready::TimedOut,
        (false, _) => Ready::Readable,
    })
}

fn poll_entry(fd: BorrowedFd<'_>) -> PollFd<'_> {
    PollFd::from_borrowed_fd(fd, PollFlags::IN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_interrupts_waits_until_cleared() {
        let (wake, silent) = (Wake::new().unwrap(), Wake::new().unwrap());
        let wait = |limit| wake.wait_readable(silent.0.as_fd(), limit).unwrap();
        assert_eq!(wait(Some(Duration::ZERO)), Ready::TimedOut);
        wake.ring();
        assert_eq!(wait(None), Ready::Rung);
        assert_eq!(wait(None), Ready::Rung);
        wake.silence();
        assert_eq!(wait(Some(Duration::ZERO)), Ready::TimedOut);
        wake.silence();
    }
}
