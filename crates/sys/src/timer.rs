//! A one-shot timer that an event loop can poll (`timerfd_create(2)`).

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

/// A non-blocking descriptor that becomes readable when the timer expires. It uses the clock of [`std::time::Instant`].
#[derive(Debug)]
pub struct TimerFd(OwnedFd);

impl TimerFd {
    /// Creates a timer that is not running.
    pub fn new() -> io::Result<Self> {
        Ok(Self(timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?))
    }

    /// Restarts the timer, and discards an expiry that was not read.
    pub fn set(&self, delay: Duration) -> io::Result<()> {
        // Zero would stop the timer.
        let it_value = delay.max(Duration::from_nanos(1)).try_into().map_err(|_| io::ErrorKind::InvalidInput)?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
        Ok(())
    }
}

impl AsFd for TimerFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wake::{Ready, Wake};

    #[test]
    fn a_zero_delay_expires_and_a_restart_discards_the_expiry() {
        let (timer, wake) = (TimerFd::new().unwrap(), Wake::new().unwrap());
        let wait = |seconds| wake.wait_readable(timer.as_fd(), Some(Duration::from_secs(seconds))).unwrap();
        timer.set(Duration::ZERO).unwrap();
        assert_eq!(wait(20), Ready::Readable);
        timer.set(Duration::from_secs(3600)).unwrap();
        assert_eq!(wait(0), Ready::TimedOut);
    }
}
