//! Persistent state other than addresses: peers, dial targets, static DNS records, service exports, revocations and switches.
//!
//! Writes run on the database thread, which the allocator owns, so the event loop never waits for the disk.

use std::collections::BTreeMap;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use ipnet::Ipv4Net;
use meshwork_state::{ExportedService, KnownPeer, NodeState, StateError, Switch, WriteFailure};
use meshwork_wire::PeerId;
use meshwork_wire::cluster::RevocationRecord;
use meshwork_wire::record::NameRecord;
use meshwork_wire::service_properties::PropertyList;
use tokio::sync::oneshot;

/// Why a change was not saved.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The database write failed.
    #[error(transparent)]
    State(#[from] StateError),
    /// The queue of the database thread is full.
    #[error("the database is busy; try again")]
    Busy,
    /// The database thread has stopped.
    #[error("the daemon is shutting down")]
    Gone,
}

/// What the database held at startup.
pub(crate) struct Restored {
    pub(crate) targets: Vec<String>,
    pub(crate) peers: BTreeMap<PeerId, KnownPeer>,
    pub(crate) ephemeral_nodes: BTreeMap<PeerId, u32>,
    pub(crate) dns_records: BTreeMap<String, Vec<NameRecord>>,
    pub(crate) exports: BTreeMap<String, Vec<ExportedService>>,
    pub(crate) export_properties: BTreeMap<String, PropertyList>,
    pub(crate) revocations: BTreeMap<String, RevocationRecord>,
    pub(crate) cluster_ranges: BTreeMap<String, Ipv4Net>,
    /// The encoded catalog of pools.
    pub(crate) pools: Option<Vec<u8>>,
    pub(crate) exposed: bool,
    pub(crate) policy_controller: bool,
}

impl Restored {
    /// An unreadable switch fails closed: the host is hidden, and pods wait for a policy controller.
    fn read(state: &NodeState) -> Self {
        fn logged<T>(what: &str, read: Result<T, StateError>) -> Option<T> {
            read.inspect_err(|error| tracing::error!(%error, "failed to read {what}")).ok()
        }
        let controller = state.is_on(Switch::PolicyController);
        Self {
            targets: logged("the saved targets", state.targets()).unwrap_or_default(),
            peers: logged("the saved peers", state.peers()).unwrap_or_default(),
            ephemeral_nodes: logged("which peers are ephemeral", state.ephemeral_nodes()).unwrap_or_default(),
            dns_records: logged("the static DNS records", state.names()).unwrap_or_default(),
            exports: logged("the service exports", state.offers()).unwrap_or_default(),
            export_properties: logged("the properties of exports", state.export_properties()).unwrap_or_default(),
            revocations: logged("the revoked clusters; peers will resend them", state.cut_offs()).unwrap_or_default(),
            cluster_ranges: logged("the ranges of other clusters", state.cluster_ranges()).unwrap_or_default(),
            pools: logged("the pools; peers will resend them", state.pools()).flatten(),
            exposed: logged("whether the host is exposed; hiding it", state.is_on(Switch::Exposed)).unwrap_or(false),
            policy_controller: logged("whether mesh-npc is in use; pods will wait for it", controller).unwrap_or(true),
        }
    }
}

/// One change to save.
pub(crate) enum Update {
    /// Adds a dial target, or removes it if `keep` is false.
    Target {
        target: String,
        keep: bool,
    },
    /// Replaces or deletes known peers.
    Peers(Vec<(PeerId, Option<KnownPeer>)>),
    /// Replaces the static records of a name.
    DnsRecords(String, Vec<NameRecord>),
    /// Replaces the exports of a source.
    Exports(String, Vec<ExportedService>),
    /// Replaces their properties too.
    ExportsWithProperties(String, Vec<ExportedService>, PropertyList),
    Revocation(String, RevocationRecord),
    /// Replaces the ranges in which restricted clusters were first seen.
    ClusterRanges(BTreeMap<String, Ipv4Net>),
    Switch(Switch, bool),
}

impl Update {
    /// Called on the database thread.
    pub(crate) fn commit(self, state: &NodeState) -> Result<(), StateError> {
        match self {
            Self::Target { target, keep } => {
                let mut targets = state.targets()?;
                targets.retain(|known| *known != target);
                targets.extend(keep.then_some(target));
                targets.sort();
                state.set_targets(&targets)
            }
            Self::Peers(peers) => state.update_peers(&peers),
            Self::DnsRecords(name, records) => state.set_name(&name, &records),
            Self::Exports(source, exports) => state.set_offer(&source, &exports),
            Self::ExportsWithProperties(source, exports, properties) => {
                state.set_exports(&source, &exports, &properties)
            }
            Self::Revocation(cluster, record) => state.set_cut_off(&cluster, &record),
            Self::ClusterRanges(ranges) => state.set_cluster_ranges(&ranges),
            Self::Switch(switch, on) => state.set(switch, on),
        }
    }
}

pub(crate) type WriteResult = oneshot::Receiver<Result<(), StoreError>>;
pub(crate) type WriteReply = oneshot::Sender<Result<(), StoreError>>;

/// Queues an update for the database thread. Returns false if it was not accepted.
type Submit = dyn Fn(Update, WriteReply) -> bool + Send + Sync + RefUnwindSafe;

/// A handle to the persistent state.
#[derive(Clone)]
pub(crate) struct Store {
    restored: Arc<Restored>,
    submit: Arc<Submit>,
    write_failure: WriteFailure,
}

impl Store {
    pub(crate) fn new(state: &NodeState, submit: Arc<Submit>) -> Self {
        Self { restored: Arc::new(Restored::read(state)), submit, write_failure: state.write_failure() }
    }

    pub(crate) fn restored(&self) -> &Restored {
        &self.restored
    }

    /// Queues an update and returns the channel for its result, which is closed if the queue is full.
    pub(crate) fn enqueue(&self, update: Update) -> WriteResult {
        let (reply, result) = oneshot::channel();
        (self.submit)(update, reply);
        result
    }

    /// Returns once the update is durable.
    pub(crate) async fn save(&self, update: Update) -> Result<(), StoreError> {
        let (reply, result) = oneshot::channel();
        if !(self.submit)(update, reply) {
            return Err(StoreError::Busy);
        }
        result.await.unwrap_or(Err(StoreError::Gone))
    }

    /// Why the latest write to the database failed, whichever component made it.
    pub(crate) fn write_failure(&self) -> Option<String> {
        self.write_failure.get()
    }

    /// Commits an empty transaction, to bring [`Self::write_failure`] up to date.
    pub(crate) async fn retry_write(&self) {
        let _ = self.save(Update::Peers(Vec::new())).await;
    }

    /// For updates that the node derives again after a restart. A failure is only logged.
    pub(crate) fn save_in_background(&self, what: &'static str, update: Update) {
        let store = self.clone();
        tokio::spawn(async move {
            if let Err(error) = store.save(update).await {
                tracing::warn!(%error, "failed to save {what}; the change will be repeated after the next start");
            }
        });
    }
}
