//! Queries the tcx hooks of Linux 6.6. aya's query also opens each program, which needs `CAP_SYS_ADMIN`.

use std::os::fd::{FromRawFd as _, OwnedFd};

use crate::{Error, Result};

const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_PROG_QUERY: libc::c_int = 16;
const BPF_PROG_TYPE_SCHED_CLS: u32 = 3;
/// `BPF_MPROG_MAX`.
const MAX_PROGRAMS: usize = 64;

/// A hook of an interface (`BPF_TCX_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Direction {
    /// Received packets.
    Ingress = 46,
    /// Packets about to be sent.
    Egress = 47,
}

/// The IDs of the programs on a hook, in the order in which they run.
pub fn programs(interface: u32, direction: Direction) -> Result<Vec<u32>> {
    /// The kernel writes the revision at the end whatever size it is given.
    #[repr(C)]
    #[derive(Default)]
    struct Query {
        interface: u32,
        attach_type: u32,
        flags: [u32; 2],
        ids: u64,
        count: u32,
        rest: [u32; 9],
    }
    let mut ids = vec![0_u32; MAX_PROGRAMS];
    let (attach_type, count) = (direction as u32, MAX_PROGRAMS as u32);
    let mut query = Query { interface, attach_type, ids: ids.as_mut_ptr() as u64, count, ..Query::default() };
    // SAFETY: `query` is the complete `bpf_attr` of this command, and its only pointer is to `count` writable elements.
    if unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_QUERY, &raw mut query, size_of::<Query>()) } < 0 {
        return Err(Error::last_os_error("list the eBPF programs of an interface"));
    }
    ids.truncate(query.count as usize);
    Ok(ids)
}

/// Loads an empty tc program, which shows whether capabilities, seccomp and security modules allow that.
pub fn probe() -> Result<()> {
    #[repr(C)]
    struct Load {
        program_type: u32,
        count: u32,
        instructions: u64,
        license: u64,
    }
    /// `r0 = 0; exit`.
    static PROGRAM: [[u8; 8]; 2] = [[0xb7, 0, 0, 0, 0, 0, 0, 0], [0x95, 0, 0, 0, 0, 0, 0, 0]];
    let (instructions, license) = (PROGRAM.as_ptr() as u64, c"".as_ptr() as u64);
    let mut load = Load { program_type: BPF_PROG_TYPE_SCHED_CLS, count: PROGRAM.len() as u32, instructions, license };
    // SAFETY: `load` is a prefix of this command's `bpf_attr`, and its pointers are to static data that is only read.
    match unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw mut load, size_of::<Load>()) } {
        ..0 => return Err(Error::last_os_error("load an eBPF program")),
        // SAFETY: the call has returned a new descriptor, which nothing else owns.
        descriptor => drop(unsafe { OwnedFd::from_raw_fd(descriptor as libc::c_int) }),
    }
    Ok(())
}
