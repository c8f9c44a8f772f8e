//! Routes, devices and nftables rules.
//!
//! [`host`], [`node_addresses`] and [`pods`] hold the inputs of the desired state, which [`kernel`] installs.

pub(crate) mod host;
pub(crate) mod host_reader;
pub mod kernel;
pub(crate) mod node_addresses;
pub(crate) mod pods;
pub(crate) mod prefixes;

use std::net::SocketAddr;

use meshwork_api::event::EventKind;
use meshwork_api::fault::{Fault, code};

use self::kernel::driver::{KernelEvent, KernelHealth};
use self::kernel::native::NativeFlow;
use self::kernel::probe::ProbeAddresses;
use crate::observe::log::EventLog;

/// What the datapath probe should test now.
#[derive(Debug)]
pub(crate) struct ProbeTargets {
    /// One entry for each family in which the node has an address.
    pub(crate) addresses: Vec<ProbeAddresses>,
    /// Where the DNS server listens.
    pub(crate) dns: Vec<SocketAddr>,
    /// The mesh's UDP port, while this node knows of others and reaches none.
    pub(crate) isolated_port: Option<u16>,
    /// Empty unless peers are routed natively.
    pub(crate) native: Vec<NativeFlow>,
}

pub(crate) fn record_event(events: &EventLog, event: KernelEvent) {
    match event {
        KernelEvent::Repaired(objects) => {
            let subject = objects.join(", ");
            events.record(EventKind::KernelRepaired { objects }, &subject, "restored after an external change");
        }
        KernelEvent::Refused(error) => events.record(EventKind::KernelRefused, "kernel", &error),
    }
}

pub(crate) fn fault(kernel: &KernelHealth, has_address: bool) -> Option<Fault> {
    if let Some(error) = &kernel.error {
        return Some(Fault::from_error(code::KERNEL_NOT_CONFIGURED, format!("kernel: {error}")));
    }
    (!kernel.in_place || !kernel.usable && has_address)
        .then(|| Fault::new(code::KERNEL_NOT_CONFIGURED, "routes and rules are not installed yet"))
}
