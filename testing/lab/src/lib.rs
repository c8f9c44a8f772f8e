//! Runs many Meshwork hosts on one machine, in network namespaces.
//!
//! A [`Lab`] is a fabric namespace that routes between hosts. Each [`Host`] has its own daemon,
//! state, socket and pods. Tests can partition the network, impair links ([`Link`]), add [`Nat`] and clouds,
//! kill or pause daemons, roll back or clone disks ([`Snapshot`]), reboot hosts and [`Capture`]
//! traffic. [`faults`] injects faults from a seeded schedule.
//!
//! All resources carry the lab's name, so labs can run concurrently and [`cleanup::clear`] can
//! remove leftovers. A lab needs root or `meshlab --rootless`, and binaries from one build
//! ([`Binaries`]).
//!
//! ```no_run
//! # fn main() -> Result<(), meshwork_lab::Error> {
//! use std::time::Duration;
//! use meshwork_lab::{Lab, Link, Nat};
//!
//! let slow = Link::default().delay(Duration::from_millis(20)).loss(1.0);
//! let lab = Lab::build("example")?.hosts(3).link(2, slow).nat(3, Nat::PortRestricted).up()?;
//! let one = lab.host(1).pod("one")?;
//! let two = lab.host(2).pod("two")?;
//! assert_eq!(one.ping(two.ipv4()?)?.received, 1);
//!
//! lab.partition(&[&[1, 2], &[3]])?;
//! lab.link(2, &Link::default())?;
//! lab.heal()?;
//! lab.host(3).kill()?;
//! lab.host(3).start()?;
//! lab.reboot(2)?;
//! lab.host(2).start()?;
//! lab.wait_until_ready(Duration::from_secs(30))?;
//! # Ok(())
//! # }
//! ```

pub mod bench;
mod compat;
pub mod demo;
mod error;
pub mod faults;
mod figure;
mod host;
pub mod interrupt;
mod lab;
mod net;
pub mod random;
pub mod say;
mod table;
mod traffic;
mod wait;

pub use compat::*;
pub use error::{Error, Result};
pub use figure::{figure, took, took_within};
pub use host::binaries::Binaries;
pub use host::machine::Machine;
pub use host::pod::Pod;
pub use host::shell::administer;
pub use host::snapshot::Snapshot;
pub use host::takeover::Takeover;
pub use host::{Host, cni, process};
pub use lab::builder::Builder;
pub use lab::{Lab, cleanup};
pub use net::fabric::Fabric;
pub use net::link::{Link, Rate};
pub use net::namespace::{Namespace, Running};
pub use net::nat::Nat;
pub use net::{emulator, topology};
pub use traffic::capture::Capture;
pub use traffic::iperf::{Iperf, Throughput};
pub use traffic::ping::{MAX_MARKER, Ping, PingStats};
pub use traffic::stream::Stream;
pub use traffic::{native, pcap, sequenced, switching};
pub use wait::{Progress, eventually};
