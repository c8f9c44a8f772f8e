//! Probes the kernel, and loads and attaches the programs.

use std::io::ErrorKind;

use aya::maps::{Map, MapError};
use aya::programs::tc::{SchedClassifierLink, TcAttachOptions};
use aya::programs::{LinkOrder, ProgramError, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader};
use meshwork_sys::tcx::{self, Direction};

use crate::connections::MAX_CONNECTIONS;
use crate::links::MAX_LINKS;
use crate::{Error, Result};

/// Committed, so that building needs no clang.
static OBJECT: &[u8] = aya::include_bytes_aligned!("../bpf/flow_cache.o");

const LOOPBACK: u32 = 1;

/// Checks the hooks and privileges. Loading waits for the first busy pod, because aya then parses the kernel's whole BTF.
pub(crate) fn probe() -> Result<()> {
    // There, one program can preempt another, and both would use the same per-CPU memory.
    if std::path::Path::new("/sys/kernel/realtime").exists() {
        return Err(Error::RealTime);
    }
    match tcx::probe().and_then(|()| tcx::programs(LOOPBACK, Direction::Ingress)) {
        Ok(_) => Ok(()),
        Err(error) if error.is_permission() => Err(Error::NotPermitted),
        Err(error) => match error.errno().map(|errno| std::io::Error::from_raw_os_error(errno).kind()) {
            Some(ErrorKind::InvalidInput | ErrorKind::Unsupported) => Err(Error::OldKernel),
            _ => Err(error.into()),
        },
    }
}

/// A program on an interface. Dropping it detaches the program.
pub(crate) struct Attachment {
    pub(crate) program_id: u32,
    _link: SchedClassifierLink,
}

pub(crate) struct Programs(Ebpf);

impl Programs {
    pub(crate) fn load() -> Result<Self> {
        const OPERATION: &str = "load the eBPF programs";
        let mut ebpf = EbpfLoader::new()
            .btf(None)
            .map_max_entries("mw_flows", 2 * MAX_CONNECTIONS as u32)
            .map_max_entries("mw_links", MAX_LINKS as u32)
            .load(OBJECT)
            .map_err(|error| Error::ebpf(OPERATION, &error))?;
        meshwork_sys::heap::trim();
        for (_, program) in ebpf.programs_mut() {
            program.try_into().and_then(SchedClassifier::load).map_err(|error| Error::ebpf(OPERATION, &error))?;
        }
        Ok(Self(ebpf))
    }

    pub(crate) fn take_map<M: TryFrom<Map, Error = MapError>>(&mut self, name: &str) -> Result<M> {
        let map = self.0.take_map(name).ok_or_else(|| MapError::InvalidName { name: name.to_owned() });
        map.and_then(M::try_from).map_err(|error| Error::ebpf("open an eBPF map", &error))
    }

    /// Attaches next to the IP stack, so that the programs of other software see every packet.
    pub(crate) fn attach(&mut self, interface: &str, is_ethernet: bool, direction: Direction) -> Result<Attachment> {
        let (preposition, hook, order) = match direction {
            Direction::Ingress => ("from", TcAttachType::Ingress, LinkOrder::last()),
            _ => ("to", TcAttachType::Egress, LinkOrder::first()),
        };
        let name = format!("mw_{preposition}_{}", if is_ethernet { "ether" } else { "tun" });
        let attach = move || -> std::result::Result<_, ProgramError> {
            let program: &mut SchedClassifier = self.0.program_mut(&name).ok_or(ProgramError::NotLoaded)?.try_into()?;
            let program_id = program.info()?.id();
            let link = program.attach_with_options(interface, hook, TcAttachOptions::TcxOrder(order))?;
            Ok(Attachment { program_id, _link: program.take_link(link)? })
        };
        attach().map_err(|error| Error::ebpf("attach an eBPF program", &error))
    }
}
