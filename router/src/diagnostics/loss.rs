//! Measures packet loss with numbered echoes, for `meshctl trace` and `meshctl check connectivity`.
//!
//! The echoes form one flow and so keep their order. One counts as lost only once a later one has been answered, which a slow
//! path or a stalled process cannot cause. A short sample settles a clean path at once, and a long one confirms any loss.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The sizes and packet intervals of the two samples. The short one misses a loss of 20% once in 800 times.
const SHORT_SAMPLE: (u16, Duration) = (30, Duration::from_micros(250));
const LONG_SAMPLE: (u16, Duration) = (100, Duration::from_millis(5));

/// After a sample, further echoes are sent this far apart until one shows that the sample has had time to return.
const TRAILER_INTERVAL: Duration = Duration::from_millis(50);

/// Keeps the numbers of both samples and their trailers within 16 bits.
const MAX_TRAILERS: u16 = 1200;

/// Allows for reordering.
const GRACE: Duration = Duration::from_millis(100);

/// A path on which numbered packets are sent and come back. Both calls may block.
pub(crate) trait Echo {
    type Error;

    fn send(&mut self, number: u16) -> Result<(), Self::Error>;

    /// The number of a reply. May return `None` before the timeout.
    fn receive(&mut self, timeout: Duration) -> Result<Option<u16>, Self::Error>;
}

/// The outcome of a sample. Losses of both directions add up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub(crate) sent: u16,
    lost: u16,
}

impl Loss {
    fn percent(self) -> u32 {
        u32::from(self.lost) * 100 / u32::from(self.sent.max(1))
    }

    /// More than a working long-distance path loses by chance.
    pub(crate) fn is_significant(self) -> bool {
        self.lost >= 5 && self.percent() >= 5
    }

    /// So much that TCP hardly progresses, and that single probes prove nothing.
    pub(crate) fn is_heavy(self) -> bool {
        self.is_significant() && self.percent() >= 20
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lost {
            0 => write!(f, "{0} of {0} echoes answered", self.sent),
            lost => write!(f, "{}% packet loss ({lost} of {} echoes unanswered)", self.percent(), self.sent),
        }
    }
}

/// `None` if nothing is answered. Each of the two samples waits up to `timeout` for its replies.
pub(crate) fn measure<E: Echo>(echo: &mut E, timeout: Duration) -> Result<Option<Loss>, E::Error> {
    // Trailers are counted instead of seconds, so a stall of this process costs one of them.
    let trailers = timeout.as_millis().div_ceil(TRAILER_INTERVAL.as_millis()).min(MAX_TRAILERS.into()) as u16;
    let mut meter = Meter { echo, trailers, next: 0, answered: BTreeSet::new() };
    match meter.sample(SHORT_SAMPLE)? {
        Some(Loss { lost: 1.., .. }) => meter.sample(LONG_SAMPLE),
        clean => Ok(clean),
    }
}

struct Meter<'a, E> {
    echo: &'a mut E,
    trailers: u16,
    next: u16,
    answered: BTreeSet<u16>,
}

impl<E: Echo> Meter<'_, E> {
    fn sample(&mut self, (count, interval): (u16, Duration)) -> Result<Option<Loss>, E::Error> {
        let numbers = self.next..self.next + count;
        for _ in numbers.clone() {
            self.send()?;
            self.listen(interval, &numbers)?;
        }
        for _ in 0..self.trailers {
            self.listen(TRAILER_INTERVAL, &numbers)?;
            if self.has_all(&numbers) || self.answered.last().is_some_and(|last| *last >= numbers.end) {
                self.listen(GRACE, &numbers)?;
                break;
            }
            self.send()?;
        }
        let Some(last) = self.answered.range(numbers.start..).next_back() else { return Ok(None) };
        let settled = numbers.start..numbers.end.min(last + 1);
        let sent = settled.end - settled.start;
        Ok(Some(Loss { sent, lost: sent - self.answered.range(settled).count() as u16 }))
    }

    fn send(&mut self) -> Result<(), E::Error> {
        self.next += 1;
        self.echo.send(self.next - 1)
    }

    fn listen(&mut self, duration: Duration, numbers: &Range<u16>) -> Result<(), E::Error> {
        let deadline = Instant::now() + duration;
        while !self.has_all(numbers)
            && let Some(remaining) = deadline.checked_duration_since(Instant::now())
        {
            let reply = self.echo.receive(remaining)?;
            self.answered.extend(reply.filter(|number| *number < self.next));
        }
        Ok(())
    }

    fn has_all(&self, numbers: &Range<u16>) -> bool {
        self.answered.range(numbers.clone()).count() == numbers.len()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::convert::Infallible;

    use super::*;

    /// Answers the numbers that `passes` accepts, each once `lag` further packets have been sent.
    struct Path {
        passes: fn(u16) -> bool,
        lag: usize,
        queue: VecDeque<u16>,
    }

    impl Echo for Path {
        type Error = Infallible;

        fn send(&mut self, number: u16) -> Result<(), Infallible> {
            self.queue.push_back(number);
            Ok(())
        }

        fn receive(&mut self, timeout: Duration) -> Result<Option<u16>, Infallible> {
            if self.queue.len() <= self.lag {
                std::thread::sleep(timeout);
                return Ok(None);
            }
            Ok(self.queue.pop_front().filter(|number| (self.passes)(*number)))
        }
    }

    fn measured(passes: fn(u16) -> bool, lag: usize) -> Option<Loss> {
        let Ok(loss) = measure(&mut Path { passes, lag, queue: VecDeque::new() }, Duration::from_millis(500));
        loss
    }

    #[test]
    fn only_a_confirmed_gap_is_a_loss() {
        assert_eq!(measured(|number| number % 5 < 3, 0), Some(Loss { sent: 100, lost: 40 }));
        assert_eq!(measured(|_| true, 0), Some(Loss { sent: 30, lost: 0 }));
        assert_eq!(measured(|number| !(3..20).contains(&number), 0), Some(Loss { sent: 100, lost: 0 }));
        assert!(measured(|_| true, 25).is_some_and(|loss| loss.lost == 0 && loss.sent < 30), "late is not lost");
        assert_eq!(measured(|_| false, 0), None);
    }
}
