//! What a run has done and observed. The [oracle](super::oracle) judges this record afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::schedule::Step;

/// Seconds since the run began. What has not ended yet ends at infinity.
pub(super) type Time = f64;
/// An index into [`History::endpoints`].
pub(super) type EndpointId = usize;
/// An index into [`History::flows`].
pub(super) type FlowId = usize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Role {
    /// A pod that no policy selects.
    Web,
    /// A pod that admits either `Web` or `Guest`.
    Db,
    /// A pod that may connect only to `Db`.
    Guest,
    /// A pod in an isolated pool.
    Pooled,
    /// A server on a node's host address.
    Host,
    /// A server behind the subnet gateways.
    Lan,
    /// A server outside the mesh.
    Outside,
}

/// A pod or server.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub(super) name: String,
    pub(super) role: Role,
    pub(super) host: Option<u16>,
    pub(super) addresses: Vec<IpAddr>,
    /// The ways besides its own addresses in which it can be reached now.
    pub(super) offers: Vec<Method>,
    pub(super) life: Range<Time>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Method {
    Udp,
    Tcp,
    /// Only a DNS query for the pod's name.
    Name,
    Multicast,
    Service,
    Floating,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    pub(super) from: EndpointId,
    pub(super) to: EndpointId,
    pub(super) method: Method,
    /// The destination's own address in the flow's family.
    pub(super) address: IpAddr,
}

/// A probe, a CNI call or a status request.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) time: Range<Time>,
    pub(super) error: Option<String>,
}

/// The start of each probe's payload. It tells a server or a capture what it has seen.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Marker {
    pub(super) flow: FlowId,
    pub(super) sent: Time,
}

#[derive(Debug)]
pub(super) struct Arrival {
    pub(super) marker: Marker,
    pub(super) receiver: EndpointId,
    pub(super) time: Time,
}

#[derive(Debug)]
pub(super) struct Trace {
    pub(super) flow: FlowId,
    pub(super) time: Range<Time>,
    pub(super) is_reachable: bool,
    pub(super) findings: String,
}

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) endpoints: Vec<Endpoint>,
    /// The addresses that were found on the interfaces of pods.
    pub(super) held: BTreeSet<(IpAddr, EndpointId)>,
    /// The aliases of `10.32.0.0` in the first and in the second mesh, if there are two.
    pub(super) aliases: Vec<IpAddr>,
    pub(super) flows: Vec<(Flow, Vec<Attempt>)>,
    pub(super) arrivals: Vec<Arrival>,
    /// The markers that were readable on the underlay.
    pub(super) captured: Vec<Marker>,
    pub(super) statuses: BTreeMap<u16, Vec<Attempt>>,
    /// CNI ADD calls, by host and pod name.
    pub(super) creations: BTreeMap<(u16, String), Vec<Attempt>>,
    pub(super) traces: Vec<Trace>,
    pub(super) steps: Vec<(Step, Range<Time>)>,
    /// Each version of the policy, with the role that it admits to `Db`.
    pub(super) policies: Vec<(Time, Role)>,
    /// From `trust enable` until `trust enforce` has returned. It is empty in an open mesh.
    pub(super) locking: Range<Time>,
    /// Daemons that exited by themselves, and commands that never succeeded.
    pub(super) incidents: Vec<(Time, String)>,
}

/// The history, shared by the threads of a run.
pub(super) struct Recorder {
    started: Instant,
    history: Mutex<History>,
}

/// A panic in one thread ends the run anyway, and the others must still be able to stop.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn overlap(one: &Range<Time>, other: &Range<Time>) -> bool {
    one.start <= other.end && other.start <= one.end
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), history: Mutex::default() }
    }

    pub(super) fn now(&self) -> Time {
        self.started.elapsed().as_secs_f64()
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    pub(super) fn log(&self, event: impl fmt::Display) {
        crate::say!("{:7.1} s  {event}", self.now());
    }

    pub(super) fn incident(&self, what: String) {
        self.log(&what);
        self.history().incidents.push((self.now(), what));
    }
}

impl History {
    pub(super) fn live(&self) -> impl Iterator<Item = (EndpointId, &Endpoint)> {
        self.endpoints.iter().enumerate().filter(|(_, endpoint)| endpoint.life.end.is_infinite())
    }

    pub(super) fn ends(&self, flow: &Flow) -> (&Endpoint, &Endpoint) {
        (&self.endpoints[flow.from], &self.endpoints[flow.to])
    }

    pub(super) fn describe(&self, flow: &Flow) -> String {
        let (from, to) = self.ends(flow);
        format!("{:?} from {from} to {to} ({})", flow.method, flow.address)
    }

    pub(super) fn statuses_of(&self, host: u16) -> &[Attempt] {
        self.statuses.get(&host).map_or(&[], Vec::as_slice)
    }
}

impl Role {
    pub(super) fn is_pod(self) -> bool {
        !matches!(self, Self::Host | Self::Lan | Self::Outside)
    }

    pub(super) fn label(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.host.iter().try_for_each(|host| write!(out, "h{host}/"))?;
        out.write_str(&self.name)
    }
}

impl Marker {
    /// An extended regular expression that matches a marker.
    pub(super) const PATTERN: &str = "MESHLAB-SOAK [0-9]+ [0-9.]+;";

    pub(super) fn parse(payload: &[u8]) -> Option<Self> {
        let text = str::from_utf8(payload.split(|byte| *byte == b';').next()?).ok()?;
        let (flow, sent) = text.strip_prefix("MESHLAB-SOAK ")?.split_once(' ')?;
        Some(Self { flow: flow.parse().ok()?, sent: sent.parse().ok()? })
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "MESHLAB-SOAK {} {:.3};", self.flow, self.sent)
    }
}
