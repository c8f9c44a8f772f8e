//! Random bytes from the cryptographic library.

/// Fills the buffer.
///
/// # Panics
/// If the kernel's random source fails, because the node cannot run safely without it.
pub(crate) fn fill(bytes: &mut [u8]) {
    aws_lc_rs::rand::fill(bytes).expect("the kernel's random source works");
}

/// A random number.
pub(crate) fn number() -> u64 {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// A random factor between 0 and 1, for backoff.
pub(crate) fn jitter() -> f64 {
    f64::from(number() as u32) / f64::from(u32::MAX)
}
