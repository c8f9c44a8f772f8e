//! Returns free heap memory to the kernel.

/// Releases the free pages inside the heap. By itself, glibc releases only those at its end, so one long-lived
/// allocation keeps the memory of a whole burst resident. Does nothing with other C libraries.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` takes no pointers, locks each arena and touches only free chunks.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use super::*;

    /// Small enough to come from the heap instead of a mapping of its own.
    const CHUNK: usize = 32 * 1024;

    /// Whether the page at `address` is mapped and in memory.
    fn is_resident(address: usize) -> bool {
        let (page, mut state) = (address & !(page_size() - 1), 0);
        // SAFETY: `mincore` does not access the page, and writes one byte for it.
        unsafe { libc::mincore(page as *mut libc::c_void, 1, &raw mut state) == 0 && state & 1 == 1 }
    }

    fn page_size() -> usize {
        // SAFETY: `sysconf` takes no pointers.
        usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap()
    }

    #[test]
    fn free_pages_below_a_live_allocation_are_released() {
        let mut chunks: Vec<_> = (0..256).map(|_| std::hint::black_box(vec![1_u8; CHUNK])).collect();
        chunks.sort_by_key(Vec::as_ptr);
        let (_last, addresses) = (chunks.pop(), Vec::from_iter(chunks.iter().map(|chunk| chunk.as_ptr().addr())));
        let resident = || addresses.iter().filter(|address| is_resident(**address)).count();
        drop(chunks);
        assert!(resident() > addresses.len() / 2);
        trim();
        assert!(resident() < addresses.len() / 2);
    }
}
