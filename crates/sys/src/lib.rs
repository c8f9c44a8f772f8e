//! Kernel interfaces. This is the only crate that may contain unsafe code.
//!
//! - [`netlink`]: links, addresses, routes, nexthop objects and neighbours
//! - [`netns`]: network namespaces
//! - [`tun`]: TUN devices with offloads
//! - [`udp`]: UDP sockets with GSO and GRO
//! - [`nft`]: nftables through the `nft` binary
//! - [`packet`]: raw Ethernet frames and packet capture
//! - [`tcx`]: the eBPF programs on an interface
//! - [`inject`]: sending a packet as a pod or as the host
//! - [`multicast`]: multicast capture and injection
//! - [`handover`]: passing file descriptors to another process
//! - [`inotify`]: waiting for new files
//! - [`wake`]: interruptible waits
//! - `aes_gcm`: AES-GCM from `ring`, with CPU detection and key wiping
//! - [`timer`]: a pollable timer
//! - [`heap`]: releasing free memory
//! - [`boot`]: boot ID and uptime
//! - [`disk`]: free space and inodes
//! - [`file`](mod@file): atomic file replacement
//! - [`subprocess`]: running a program with a deadline and an output limit
//! - [`sysctl`], [`capability`], [`process`]: kernel settings, privileges and child processes

#[cfg(target_arch = "x86_64")]
pub mod aes_gcm;
pub mod boot;
pub mod capability;
mod compat;
pub mod disk;
mod error;
pub mod file;
pub mod handover;
pub mod heap;
pub mod inject;
pub mod inotify;
pub mod multicast;
pub mod netlink;
pub mod netns;
pub mod nft;
pub mod packet;
pub mod process;
mod sockopt;
pub mod subprocess;
pub mod sysctl;
pub mod tcp;
pub mod tcx;
pub mod timer;
pub mod tun;
pub mod udp;
pub mod wake;

pub use error::{Error, Result};
