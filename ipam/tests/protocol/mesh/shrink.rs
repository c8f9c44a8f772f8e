//! Runs schedules, and shrinks and reports failing ones.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::random::seed;
use super::schedule::{Failure, FaultModel, Schedule};
use super::{Bug, Settings, Stats};

/// Limit on runs while shrinking.
const ATTEMPTS: usize = 2000;

/// Runs a schedule and converts a panic into a failure.
pub fn run(schedule: &Schedule, bug: Option<Bug>, is_traced: bool) -> Result<Stats, Failure> {
    catch_unwind(AssertUnwindSafe(|| schedule.run(bug, is_traced))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let what = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned();
        Err(Failure { what, trace: Vec::new() })
    })
}

/// A failure message without node numbers and times.
pub fn signature(what: &str) -> String {
    what.chars().filter(|character| !character.is_ascii_digit()).take(30).collect()
}

/// Removes steps while the failure stays the same.
pub fn shrink(mut schedule: Schedule, bug: Option<Bug>, what: &str) -> Schedule {
    let fails = |schedule: &Schedule| {
        run(schedule, bug, false).is_err_and(|failure| signature(&failure.what) == signature(what))
    };
    let mut attempts = ATTEMPTS;
    let mut size = schedule.steps.len().div_ceil(2);
    while size > 0 && attempts > 0 {
        let (mut from, before) = (0, schedule.steps.len());
        while from < schedule.steps.len() && attempts > 0 {
            let mut smaller = schedule.clone();
            smaller.steps.drain(from..(from + size).min(schedule.steps.len()));
            attempts -= 1;
            if fails(&smaller) {
                schedule = smaller;
            } else {
                from += size;
            }
        }
        if schedule.steps.len() == before || size > 1 {
            size /= 2;
        }
    }
    for simpler in
        [Schedule { destroyed: Vec::new(), ..schedule.clone() }, Schedule { crashes: false, ..schedule.clone() }]
    {
        if fails(&simpler) {
            schedule = simpler;
        }
    }
    schedule
}

/// Runs `count` schedules of independent random actions.
pub fn run_all(settings: Settings, kind: FaultModel, count: u64, length: usize) -> Stats {
    run_generated(count, |seed| Schedule { settings, ..Schedule::generate(kind, seed, length) })
}

/// Runs the schedules of `count` seeds and reports the first failure.
pub fn run_generated(count: u64, generate: impl Fn(u64) -> Schedule) -> Stats {
    let seed = seed();
    let mut sum = Stats::default();
    for number in 0..count {
        let schedule = generate(seed.wrapping_add(number));
        match run(&schedule, None, false) {
            Ok(stats) => sum.add(&stats),
            Err(failure) => report(schedule, &failure),
        }
    }
    println!("{count} schedules: {sum:?}");
    sum
}

/// Panics with the shrunk schedule and its trace.
pub fn report(schedule: Schedule, failure: &Failure) -> ! {
    let seed = schedule.seed;
    println!("{}\nreplay with MESHWORK_SEED={seed} MESHWORK_SCHEDULES=1", failure.what);
    let smallest = shrink(schedule, None, &failure.what);
    let Err(Failure { what, trace }) = run(&smallest, None, true) else {
        unreachable!("the failure is not reproducible")
    };
    panic!("{what}\n{smallest}\n{}\nMESHWORK_SEED={seed} MESHWORK_SCHEDULES=1", trace.join("\n"));
}

impl Stats {
    pub fn add(&mut self, other: &Self) {
        self.granted += other.granted;
        self.transfers += other.transfers;
        self.small_transfers += other.small_transfers;
        self.removed += other.removed;
        self.left += other.left;
        self.unconfirmed += other.unconfirmed;
        self.restored += other.restored;
        self.duplicates += other.duplicates;
        for (code, count) in &other.refused {
            *self.refused.entry(code.clone()).or_default() += count;
        }
    }
}
