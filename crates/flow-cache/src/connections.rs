//! The cached connections. Each has a flow per direction in the kernel, and a conntrack entry that sees only samples of them.

use std::collections::HashMap;
use std::net::SocketAddr;

use aya::maps::{self, Array, MapData};
use meshwork_sys::netlink::{Conntrack, EstablishedConnection};

use crate::layout::{self, Flow, Key};
use crate::programs::Programs;
use crate::{Error, Mesh, Result};

/// Further connections stay on the routed path.
pub(crate) const MAX_CONNECTIONS: usize = 8192;
/// A conntrack lookup costs more than the rest of a sweep.
const SWEEPS_PER_LOOKUP: u8 = 4;

struct Cached {
    entry: EstablishedConnection,
    is_internal: bool,
    sweeps: u8,
    bytes_at_sweep: Option<[u64; 2]>,
}

pub(crate) struct Connections {
    flows: maps::HashMap<MapData, Key, Flow>,
    control: Array<MapData, [u32; 2]>,
    revision: u32,
    conntrack: Conntrack,
    /// By conntrack ID.
    cached: HashMap<u32, Cached>,
    ids: HashMap<Key, u32>,
    /// The bytes of evicted connections that conntrack accounts. A full first generation replaces the second.
    evicted: [HashMap<u32, [u64; 2]>; 2],
}

/// Whether the initiator and the responder have mesh addresses.
fn in_mesh(entry: &EstablishedConnection, mesh: &Mesh) -> [bool; 2] {
    let contains = |end: SocketAddr| mesh.ranges.iter().any(|range| range.contains(&end.ip()));
    entry.tuples.map(|tuple| contains(tuple.source))
}

/// Repairs the conntrack entries of the connections that a killed daemon had cached.
pub(crate) fn recover(mesh: &Mesh) -> Result<()> {
    let mut conntrack = Conntrack::open()?;
    let orphans = Conntrack::relaxed(|entry| in_mesh(entry, mesh).contains(&true))?;
    Ok(orphans.iter().try_for_each(|entry| conntrack.resume(entry))?)
}

fn sum(left: [u64; 2], right: [u64; 2]) -> [u64; 2] {
    [left[0] + right[0], left[1] + right[1]]
}

impl Connections {
    pub(crate) fn new(programs: &mut Programs) -> Result<Self> {
        Ok(Self {
            flows: programs.take_map("mw_flows")?,
            control: programs.take_map(".bss")?,
            revision: 0,
            conntrack: Conntrack::open()?,
            cached: HashMap::new(),
            ids: HashMap::new(),
            evicted: Default::default(),
        })
    }

    pub(crate) fn ids(&self) -> Vec<u32> {
        self.cached.keys().copied().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.cached.len()
    }

    pub(crate) fn has_external(&self) -> bool {
        self.cached.values().any(|cached| !cached.is_internal)
    }

    pub(crate) fn revoke_permits(&mut self) {
        self.revision = self.revision.wrapping_add(1);
        if let Err(error) = self.write_control() {
            tracing::warn!(%error, "failed to revoke the flow cache's permits; they expire within 10 ms");
        }
    }

    /// Writes the programs' variable `control`.
    fn write_control(&mut self) -> Result<()> {
        let written = self.control.set(0, [self.revision, self.cached.len() as u32], 0);
        written.map_err(|error| Error::ebpf("update the flow cache's state", &error))
    }

    pub(crate) fn bytes(&self, id: u32) -> [u64; 2] {
        let current = self.cached.get(&id).map(|cached| self.read(&cached.entry).0);
        self.evicted.iter().filter_map(|all| all.get(&id).copied()).fold(current.unwrap_or_default(), sum)
    }

    /// The bytes of both flows, and whether the connection has begun to close.
    fn read(&self, entry: &EstablishedConnection) -> ([u64; 2], bool) {
        let flows = entry.tuples.map(|tuple| self.flows.get(&layout::key(tuple), 0).ok());
        let is_closed = flows.iter().any(|flow| flow.as_ref().is_none_or(layout::is_closed));
        (flows.map(|flow| flow.as_ref().map_or(0, layout::bytes)), is_closed)
    }

    /// Handles a report: the connection is busy, or its sequence numbers have advanced.
    pub(crate) fn admit(&mut self, key: &Key, mesh: &Mesh) -> Result<()> {
        if self.cached.len() >= MAX_CONNECTIONS && !self.ids.contains_key(key) {
            return Ok(());
        }
        let entry = self.conntrack.established(layout::tuple(key))?;
        let Some(entry) = entry.filter(|entry| in_mesh(entry, mesh).contains(&true)) else { return Ok(()) };
        self.conntrack.relax(&entry)?;
        if self.ids.get(key) == Some(&entry.id) && !self.read(&entry).1 {
            return Ok(());
        }
        let keys = entry.tuples.map(layout::key);
        for stale in keys.map(|key| self.ids.get(&key).copied()).into_iter().flatten().chain([entry.id]) {
            self.evict(stale)?;
        }
        let is_internal = in_mesh(&entry, mesh) == [true; 2];
        self.cached.insert(entry.id, Cached { entry, is_internal, sweeps: 0, bytes_at_sweep: None });
        self.write_control()?;
        for (key, opposite) in keys.into_iter().zip(entry.tuples.into_iter().rev()) {
            self.ids.insert(key, entry.id);
            let inserted = self.flows.insert(key, layout::flow(opposite, is_internal), 0);
            inserted.map_err(|error| Error::ebpf("cache a connection", &error))?;
        }
        // A new connection may have taken over the tuple before the programs could notice its SYN.
        Ok(self.conntrack.relax(&entry)?)
    }

    /// Evicts a connection if it has closed, has lost its conntrack entry, or has not used the cache since the last call.
    pub(crate) fn sweep(&mut self, id: u32) -> Result<()> {
        let Some((bytes, is_closed)) = self.cached.get(&id).map(|cached| self.read(&cached.entry)) else {
            return Ok(());
        };
        let Some(cached) = self.cached.get_mut(&id) else { return Ok(()) };
        let is_idle = cached.bytes_at_sweep.replace(bytes) == Some(bytes);
        cached.sweeps = (cached.sweeps + 1) % SWEEPS_PER_LOOKUP;
        let is_lost =
            cached.sweeps == 0 && self.conntrack.established(cached.entry.tuples[0])?.is_none_or(|it| it.id != id);
        if is_closed || is_idle || is_lost { self.evict(id) } else { Ok(()) }
    }

    fn evict(&mut self, id: u32) -> Result<()> {
        let Some(Cached { entry, .. }) = self.cached.remove(&id) else { return Ok(()) };
        let (bytes, is_closed) = self.read(&entry);
        for key in entry.tuples.map(layout::key) {
            self.ids.remove(&key);
            // This fails only for a flow whose insertion failed.
            let _ = self.flows.remove(&key);
        }
        if entry.is_accounted {
            if self.evicted[0].len() >= MAX_CONNECTIONS {
                self.evicted[1] = std::mem::take(&mut self.evicted[0]);
            }
            let total = self.evicted.iter_mut().filter_map(|all| all.remove(&id)).fold(bytes, sum);
            self.evicted[0].insert(id, total);
        }
        if !is_closed && let Some(current) = self.conntrack.established(entry.tuples[0])?.filter(|it| it.is_relaxed()) {
            self.conntrack.resume(&current)?;
        }
        self.write_control()
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        if let Err(error) = self.ids().into_iter().try_for_each(|id| self.evict(id)) {
            tracing::warn!(%error, "failed to return cached connections to conntrack; idle ones may expire early");
        }
    }
}
