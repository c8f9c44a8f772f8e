//! A run-to-completion worker: forwards both directions of its lanes, and passes no packet to another thread.

use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};
use std::{io, thread};

use meshwork_sys::wake::ReadySet;

use crate::io::inbound::Inbound;
use crate::io::outbound::Outbound;
use crate::io::shared::Shared;
use crate::io::sockets::LaneSockets;
use crate::lane::{LANES, Lane, MAX_WORKERS};

/// Polls before an idle thread sleeps, because a wake-up costs more.
const POLLS_BEFORE_SLEEP: usize = 3;
/// A packet after a sleep this long is probably alone. Polling would then delay the process that replies.
const LONG_SLEEP: Duration = Duration::from_millis(1);

/// How long a worker with a backlog runs before it yields. On a saturated host, a packet that has passed the flow queues
/// would otherwise wait a whole time slice for the next thread on its path.
const MAX_RUN: Duration = Duration::from_micros(600);

/// Waits for packets: polls briefly, then sleeps.
pub(crate) struct Poller {
    pub(crate) set: ReadySet,
    busy_poll: Duration,
    /// The last wait was a long sleep.
    was_idle: bool,
    running_since: Instant,
}

impl Poller {
    pub(crate) fn new(shared: &Shared) -> io::Result<Self> {
        let set = ReadySet::new(&shared.wake)?;
        Ok(Self { set, busy_poll: shared.options.busy_poll, was_idle: true, running_since: Instant::now() })
    }

    /// Like [`Self::wait`], for a caller that has a backlog and must not sleep.
    fn poll(&mut self) -> io::Result<u64> {
        self.was_idle = false;
        if self.running_since.elapsed() >= MAX_RUN {
            thread::yield_now();
            self.running_since = Instant::now();
        }
        self.set.poll()
    }

    /// Returns the masks of the ready descriptors, or 0 if interrupted.
    pub(crate) fn wait(&mut self) -> io::Result<u64> {
        let mut polls = if std::mem::take(&mut self.was_idle) { 0 } else { POLLS_BEFORE_SLEEP };
        let start = Instant::now();
        while polls > 0 || start.elapsed() < self.busy_poll {
            // The caller has just found its sources empty. Running their producers first makes the next batch larger.
            thread::yield_now();
            if let ready @ 1.. = self.set.poll()? {
                self.running_since = Instant::now();
                return Ok(ready);
            }
            polls = polls.saturating_sub(1);
        }
        let asleep = Instant::now();
        let ready = self.set.wait()?;
        self.running_since = Instant::now();
        self.was_idle = self.running_since - asleep >= LONG_SLEEP;
        Ok(ready)
    }
}

/// The number of workers to run.
pub(crate) fn count(shared: &Shared) -> usize {
    shared.options.workers.clamp(1, shared.tun.queues().min(MAX_WORKERS))
}

fn socket_mask(lane: Lane) -> u64 {
    lane.bit().into()
}

fn queue_mask(queue: usize) -> u64 {
    socket_mask(Lane::of_queue(queue)) << LANES
}

/// Runs worker `number` until the tunnel stops and every packet that it has read is forwarded.
pub(crate) fn run(shared: &Shared, lanes: &LaneSockets, number: usize) -> io::Result<()> {
    let is_mine = |queue: usize| queue % shared.tun.queues() % count(shared) == number;
    let queues: Vec<_> = shared.tun.descriptors().enumerate().filter(|(queue, _)| is_mine(*queue)).collect();
    // The main socket carries the control traffic, so each round starts with it.
    let main = (number == 0).then_some((Lane::MAIN, &*shared.socket));
    let sockets: Vec<_> =
        main.into_iter().chain(lanes.iter().filter(|(lane, _)| lane.queue().is_some_and(is_mine))).collect();
    let mut poller = Poller::new(shared)?;
    queues.iter().try_for_each(|(queue, fd)| poller.set.add(*fd, queue_mask(*queue)))?;
    sockets.iter().try_for_each(|(lane, socket)| poller.set.add(socket.as_fd(), socket_mask(*lane)))?;

    let (mut inbound, mut outbound) = (Inbound::new(shared), Outbound::new(shared, lanes));
    loop {
        let mut ready = match (shared.is_stopping(), inbound.has_backlog() || outbound.has_backlog()) {
            (true, false) => return Ok(()),
            (true, true) => 0,
            (false, true) => poller.poll()?,
            (false, false) => poller.wait()?,
        };
        for (lane, socket) in sockets.iter().filter(|(lane, _)| ready & socket_mask(*lane) != 0) {
            inbound.receive(*lane, socket)?;
        }
        // Echo replies and TCP acknowledgements are ready as soon as the TUN write returns.
        ready |= inbound.finish_round().map_or(0, queue_mask);
        for (queue, _) in queues.iter().filter(|(queue, _)| ready & queue_mask(*queue) != 0) {
            outbound.read(*queue, poller.was_idle)?;
        }
        outbound.finish_round();
    }
}
