//! Timers that wake the thread only when one of them is due.
//!
//! Each heartbeat moves the timers of QUIC and of the event loop, and wakeups are most of an idle daemon's CPU time.
//! Tokio's timing wheel also wakes the thread at a deadline that was postponed, and whenever a timer moves down a level.
//! These timers are kept in order instead, and one timerfd is set to the earliest.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use meshwork_sys::timer::TimerFd;
use tokio::net::unix::pipe;

/// Deadlines are rounded up to whole ticks, so that close ones share a wakeup.
const TICK: Duration = Duration::from_millis(1);

/// A deadline in ticks, and the timer's ID.
type Key = (u64, u64);

/// The timers of one runtime.
#[derive(Debug, Clone)]
pub(crate) struct Timers {
    epoch: Instant,
    queue: Arc<Mutex<Queue>>,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: BTreeMap<Key, Waker>,
    next_id: u64,
    /// The tick at which the timerfd expires.
    armed: Option<u64>,
    driver: Option<Waker>,
}

impl Queue {
    fn earliest(&self) -> Option<u64> {
        self.waiting.first_key_value().map(|((tick, _), _)| *tick)
    }

    /// The driver runs after the tasks that are ready, so one system call covers all of their changes.
    fn notify_driver(&mut self) {
        if self.earliest().is_some_and(|tick| Some(tick) != self.armed)
            && let Some(driver) = self.driver.take()
        {
            driver.wake();
        }
    }
}

impl Timers {
    /// Spawns the task that fires the timers. Must be called within the runtime.
    pub(crate) fn start() -> io::Result<Self> {
        let timerfd = TimerFd::new()?;
        // Tokio's only safe way to poll an arbitrary descriptor.
        let expiry = pipe::Receiver::from_owned_fd_unchecked(timerfd.as_fd().try_clone_to_owned()?)?;
        let timers = Self { epoch: Instant::now(), queue: Arc::default() };
        let driver = timers.clone();
        tokio::spawn(async move {
            let error =
                poll_fn(|context| driver.drive(context, &timerfd, &expiry).err().map_or(Poll::Pending, Poll::Ready));
            meshwork_supervisor::stopped("timer task", error.await);
        });
        Ok(timers)
    }

    pub(crate) fn timer(&self, deadline: Instant) -> Timer {
        let mut queue = self.lock();
        queue.next_id += 1;
        Timer { timers: self.clone(), id: queue.next_id, deadline, queued: None }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the timers that are due, and sets the timerfd to the next.
    fn drive(&self, context: &mut Context<'_>, timerfd: &TimerFd, expiry: &pipe::Receiver) -> io::Result<()> {
        let mut queue = self.lock();
        while expiry.poll_read_ready(context)?.is_ready() {
            // Clears the readiness. Setting the timerfd resets it, so it need not be read.
            let _ = expiry.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
            queue.armed = None;
        }
        let now = self.epoch.elapsed();
        let delay = |tick: u64| Duration::from_nanos(tick.saturating_mul(TICK.as_nanos() as u64)).saturating_sub(now);
        while let Some(due) = queue.waiting.first_entry().filter(|first| delay(first.key().0).is_zero()) {
            due.remove().wake();
        }
        if let Some(tick) = queue.earliest().filter(|tick| Some(*tick) != queue.armed) {
            timerfd.set(delay(tick))?;
            queue.armed = Some(tick);
        }
        queue.driver = Some(context.waker().clone());
        Ok(())
    }
}

/// A timer that can be reset. It never fires early.
#[derive(Debug)]
pub(crate) struct Timer {
    timers: Timers,
    id: u64,
    deadline: Instant,
    /// The tick under which it was last queued.
    queued: Option<u64>,
}

impl Timer {
    /// Takes effect at the next poll.
    pub(crate) fn reset(&mut self, deadline: Instant) {
        self.deadline = deadline;
    }

    pub(crate) fn poll(&mut self, context: &Context<'_>) -> Poll<()> {
        let tick = self.deadline.saturating_duration_since(self.timers.epoch).as_nanos().div_ceil(TICK.as_nanos());
        let tick = u64::try_from(tick).unwrap_or(u64::MAX);
        let mut queue = self.timers.lock();
        if let Some(before) = self.queued.replace(tick).filter(|before| *before != tick) {
            queue.waiting.remove(&(before, self.id));
        } else if let Some(waker) = queue.waiting.get_mut(&(tick, self.id)) {
            waker.clone_from(context.waker());
            return Poll::Pending;
        }
        if Instant::now() >= self.deadline {
            return Poll::Ready(());
        }
        queue.waiting.insert((tick, self.id), context.waker().clone());
        queue.notify_driver();
        Poll::Pending
    }

    /// Resolves at `deadline`.
    pub(crate) async fn until(&mut self, deadline: Instant) {
        self.reset(deadline);
        // A loop whose deadline is always due must still let other tasks run.
        tokio::task::coop::cooperative(poll_fn(|context| self.poll(context))).await;
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        // The waker is dropped outside the lock, because it may own the last reference to a task with other timers.
        let _waker = self.queued.and_then(|tick| self.timers.lock().waiting.remove(&(tick, self.id)));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[derive(Default)]
    struct Wakeups(AtomicUsize);

    impl Wake for Wakeups {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn a_timer_fires_at_its_latest_deadline_and_never_early() {
        let timers = Timers::start().unwrap();
        let mut timer = timers.timer(Instant::now());
        for ticks in [0, 1, 3, 1] {
            assert!(tokio::time::timeout(TICK, timer.until(Instant::now() + HOUR)).await.is_err());
            let deadline = Instant::now() + TICK * ticks;
            timer.until(deadline).await;
            assert!(Instant::now() >= deadline);
        }
    }

    #[tokio::test]
    async fn postponed_and_dropped_timers_do_not_wake_their_task() {
        let (timers, soon) = (Timers::start().unwrap(), Instant::now() + 20 * TICK);
        let wakeups: [Arc<Wakeups>; 3] = Default::default();
        let poll = |timer: &mut Timer, index: usize| {
            timer.poll(&Context::from_waker(&Arc::clone(&wakeups[index]).into())).is_pending()
        };
        let [mut kept, mut postponed, mut dropped] = [soon; 3].map(|deadline| timers.timer(deadline));
        // False only if this thread stalled past the deadline.
        let was_queued = poll(&mut kept, 0);
        poll(&mut postponed, 1);
        poll(&mut dropped, 2);
        postponed.reset(soon + HOUR);
        assert!(poll(&mut postponed, 1));
        drop(dropped);
        timers.timer(soon).until(soon + TICK).await;
        tokio::task::yield_now().await;
        assert_eq!(wakeups.map(|count| count.0.load(Ordering::Relaxed)), [usize::from(was_queued), 0, 0]);
        assert_eq!(timers.lock().waiting.len(), 1);
    }
}
