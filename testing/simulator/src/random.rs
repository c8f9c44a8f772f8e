//! Seeded randomness, and the environment variables that control randomised tests.

use std::time::SystemTime;

/// SplitMix64 (Steele, Lea, Flood, 2014). It is not `fastrand` because these methods are `const`, and because
/// regression tests and saved results depend on the exact sequence.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    /// Creates a generator from `seed`.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next number.
    pub const fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number below `bound`, which must not be 0.
    pub const fn below(&mut self, bound: u64) -> u64 {
        self.draw() % bound
    }

    /// Returns an index below `length`, or 0 if `length` is 0.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length.max(1) as u64)).unwrap_or_default()
    }

    /// Picks a random element.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.index(from.len())]
    }

    /// Returns true with a probability of `parts` in 10,000.
    pub const fn chance(&mut self, parts: u32) -> bool {
        parts > 0 && self.below(10_000) < parts as u64
    }

    /// Returns 32 random bytes.
    pub fn bytes(&mut self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes.chunks_mut(8).for_each(|chunk| chunk.copy_from_slice(&self.draw().to_le_bytes()));
        bytes
    }
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")))
}

/// Returns `MESHWORK_SEED` or a time-based seed, and prints it so that failures can be reproduced.
#[must_use]
pub fn seed() -> u64 {
    let fresh = || SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
    let seed = number("MESHWORK_SEED").unwrap_or_else(fresh);
    println!("MESHWORK_SEED={seed}");
    seed
}

/// What `make test-long` sets `MESHWORK_SCHEDULES` to.
const FULL: u64 = 2000;

/// Scales `full` by `MESHWORK_SCHEDULES / 2000`, or by a tenth if the variable is unset.
#[must_use]
pub fn schedules(full: u64) -> u64 {
    number("MESHWORK_SCHEDULES").unwrap_or(FULL / 10).saturating_mul(full).div_ceil(FULL)
}

/// Selects a test's size: `full` if `MESHWORK_SCHEDULES` asks for a full run, and otherwise `short`.
#[must_use]
pub fn sized<T>(short: T, full: T) -> T {
    if schedules(FULL) >= FULL { full } else { short }
}
