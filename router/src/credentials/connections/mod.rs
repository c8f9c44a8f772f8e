//! Adds, removes and replicates the connections to other meshes. Their secrets are in the keychain, so that a revocation on
//! either side replaces them.

mod offer;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use meshwork_api::connection::{ConnectedCluster, PlanError, Profile, Terms};
use meshwork_api::credentials::SharedSecret;
use meshwork_api::fault::{Fault, code};
use meshwork_identity::Secret;
use meshwork_state::StateError;
use meshwork_wire::PeerId;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

pub use self::offer::read_connection_input;

use self::table::Connection;
pub(crate) use self::table::{Table, Usable};
use super::rotation::State;
use super::tokens::unix_time;
use super::{Rotator, TokenFailure, files};
use crate::config::Config;
use crate::connections::profile::host_networks;
use crate::membership::connected::SideId;
use crate::node::NodeGone;
use crate::observe::health::TaskReport;
use crate::rpc::{Method, RpcError};
use crate::support::random;

/// In the state directory.
const FILE: &str = "connections";
const MAX_FILE_BYTES: usize = 1 << 20;

const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The shortest and the longest pause between passes, while there are connections.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// Asks a node of this mesh for a connection and its newest secret.
pub(crate) struct FetchConnection;

impl Method for FetchConnection {
    const NAME: &'static str = "connection.fetch";
    type Request = SideId;
    type Response = (Terms, SharedSecret);
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error("a connection to {0} exists already; remove it first with `meshctl cluster disconnect {0}`")]
    Exists(String),
    #[error("this token or secret has been used for another connection; create a new one")]
    Reused,
    #[error("the token's issuer did not confirm its use; try again, or create another token")]
    Uncounted,
    #[error("there is no connection to {0:?}; `meshctl cluster list` shows the names")]
    Unknown(String),
    #[error("invalid connection token; copy the complete output of `meshctl cluster offer`, not a join token")]
    InvalidToken,
    #[error("the token's mesh did not accept the request: {0}")]
    Remote(String),
    #[error("cannot read the host's routes: {0}; try again")]
    Host(String),
    #[error("{0}; nothing was changed, so free some space or use another node")]
    Storage(#[from] io::Error),
    #[error(transparent)]
    Token(#[from] TokenFailure),
    #[error(transparent)]
    Gone(#[from] NodeGone),
}

pub(super) fn load(config: &Config) -> Result<Table, StateError> {
    let path = config.state_dir.join(FILE);
    let parse = |saved: Zeroizing<Vec<u8>>| {
        let remedy = "restore it, or delete it to get the connections from peers again";
        serde_json::from_slice(&saved)
            .map_err(|_| io::Error::other(format!("the file is damaged or from a newer release; {remedy}")))
    };
    let table = files::read(&path, MAX_FILE_BYTES).and_then(|saved| saved.map(parse).transpose());
    table.map(Option::unwrap_or_default).map_err(|source| StateError::Io { path, source })
}

impl Rotator {
    /// Includes the connections that this node cannot apply, so that they can be removed.
    pub(crate) async fn profile(&self) -> Result<Profile, ConnectionError> {
        let state = self.state.lock().await;
        let mut profile = self.active_profile().await?;
        for (id, Connection { terms, .. }) in &state.stored.table.connections {
            if profile.connections.iter().all(|it| it.id != id.connection()) {
                let mut stored = ConnectedCluster::default();
                (stored.id, stored.terms, stored.pending) =
                    (id.connection(), terms.clone(), vec![self.config.nickname.clone()]);
                profile.connections.push(stored);
            }
        }
        Ok(profile)
    }

    async fn active_profile(&self) -> Result<Profile, ConnectionError> {
        let networks = tokio::task::spawn_blocking(host_networks).await.map_err(|_| NodeGone)?;
        Ok(self.node.profile(networks.map_err(|error| ConnectionError::Host(error.to_string()))?).await?)
    }

    /// Adds a connection if it suits this mesh and `confirm` succeeds. It is durable on return, and repeating it changes nothing.
    pub(crate) async fn connect(
        &self,
        terms: Terms,
        secret: &Secret,
        confirm: impl Future<Output = Result<(), ConnectionError>>,
    ) -> Result<(), ConnectionError> {
        self.is_new(&*self.state.lock().await, &terms, secret).await?;
        // It may need the lock, or take seconds.
        confirm.await?;
        let mut state = self.state.lock().await;
        if !self.is_new(&state, &terms, secret).await? {
            return Ok(());
        }
        let mut table = state.stored.table.clone();
        table
            .connections
            .insert(SideId::new(secret, &terms), Connection { terms, secret: secret.to_hex().to_string() });
        self.save_table(&table).await?;
        Ok(self.apply_table(&mut state, table).await?)
    }

    async fn is_new(&self, state: &State, terms: &Terms, secret: &Secret) -> Result<bool, ConnectionError> {
        let (id, table) = (SideId::new(secret, terms), &state.stored.table);
        if let Some((known, it)) = table.connections.iter().find(|(_, it)| it.terms.remote.mesh == terms.remote.mesh) {
            return if *known == id && it.terms == *terms {
                Ok(false)
            } else {
                Err(ConnectionError::Exists(it.terms.remote.name.clone()))
            };
        }
        if ![id, id.opposite()].iter().all(|id| table.has_room_for(*id))
            || state.keychain.secrets().by_key_id(secret.key_id()).is_some()
        {
            return Err(ConnectionError::Reused);
        }
        let mut profile = self.active_profile().await?;
        if let Some(obstacle) = profile.obstacles.pop() {
            return Err(PlanError::Obstacle(profile.cluster, obstacle).into());
        }
        Ok(profile.accepts(terms).map(|()| true)?)
    }

    pub(crate) async fn disconnect(&self, name: &str, releases: bool) -> Result<(), ConnectionError> {
        let mut state = self.state.lock().await;
        let mut table = state.stored.table.clone();
        table.remove(unix_time(), |_, terms| terms.remote.name == name);
        let has_released = releases && table.release(|_, removed| removed == name);
        if !has_released && table.connections.len() == state.stored.table.connections.len() {
            return Err(ConnectionError::Unknown(name.to_owned()));
        }
        self.save_table(&table).await?;
        Ok(self.apply_table(&mut state, table).await?)
    }

    /// Answers [`FetchConnection`]. While a revocation spreads, the old mesh secret must not obtain a connection's new one.
    pub(crate) async fn share(&self, caller: PeerId, id: SideId) -> Option<(Terms, SharedSecret)> {
        let state = self.state.lock().await;
        state.keychain.offer(caller).ok()?;
        Some((state.stored.table.connections.get(&id)?.terms.clone(), newest_secret(&state, id)?))
    }

    /// Follows the other nodes of this mesh until the event loop ends. It sleeps while the mesh has no connections.
    pub(super) async fn replicate_connections(self: Arc<Self>) -> Result<(), NodeGone> {
        let (announced, mut is_unsaved) = (self.node.watch_announcements().await?, false);
        let mut forbidden = BTreeSet::new();
        loop {
            let announcements = self.node.announcements().await?;
            let mut removed = BTreeMap::<SideId, bool>::new();
            for (id, is_released) in announcements.iter().flat_map(|(.., it)| &it.removed) {
                *removed.entry(*id).or_default() |= is_released;
            }
            let mut holders = BTreeMap::<SideId, Vec<PeerId>>::new();
            for (peer, _, it) in announcements.iter().filter(|(_, is_alive, _)| *is_alive) {
                it.active
                    .keys()
                    .filter(|id| !removed.contains_key(id))
                    .for_each(|id| holders.entry(*id).or_default().push(*peer));
            }
            // Fetching can take long, and pods must not send to those ranges unencrypted meanwhile.
            let mut state = self.state.lock().await;
            let mut table = state.stored.table.clone();
            table.merge_removed(unix_time(), &removed);
            table.update_awaited(announcements.into_iter().flat_map(|(.., it)| it.active).collect(), &forbidden);
            is_unsaved |= table != state.stored.table;
            self.apply_table(&mut state, table).await?;
            drop(state);

            let (fetched, mut faults) = self.fetch(holders, &mut forbidden).await;
            let needs_retry = !faults.is_empty();

            let mut state = self.state.lock().await;
            let mut table = state.stored.table.clone();
            for (id, (terms, shared)) in fetched {
                let current = newest_secret(&state, id).and_then(|it| Secret::parse_hex(&it.secret).ok());
                let is_newer = current.is_some_and(|current| shared.replaces.contains(&current.key_id()));
                if table.has_room_for(id) || is_newer && table.connections.contains_key(&id) {
                    table.connections.insert(id, Connection { terms, secret: shared.secret.clone() });
                }
            }
            table.update_awaited(BTreeMap::new(), &forbidden);
            if is_unsaved || table != state.stored.table {
                // A full disk must not delay a disconnection.
                let failure = self.save_table(&table).await.err();
                is_unsaved = failure.is_some();
                faults.extend(failure.map(|error| Fault::new(code::DISK_UNWRITABLE, error.to_string())));
                self.apply_table(&mut state, table).await?;
            }
            faults.extend(state.stored.usable(&self.config).faults);
            let report = TaskReport { warnings: state.stored.table.warnings(), ..TaskReport::of(faults) };
            let is_idle = state.stored.table.is_idle() && !is_unsaved;
            drop(state);

            self.node.report_health("connections", report).await?;
            sleep(MIN_INTERVAL).await;
            if !needs_retry {
                let _ = timeout(if is_idle { Duration::MAX } else { MAX_INTERVAL }, announced.notified()).await;
            }
        }
    }

    /// Fetches the connections that this node lacks. A node that joins during a rotation can get an old secret without becoming
    /// a member of its keyring, so one that stays behind fetches the others too.
    async fn fetch(
        &self,
        mut holders: BTreeMap<SideId, Vec<PeerId>>,
        forbidden: &mut BTreeSet<SideId>,
    ) -> (Vec<(SideId, (Terms, SharedSecret))>, Vec<Fault>) {
        let state = self.state.lock().await;
        let is_behind = state.behind_since.is_some_and(|since| since.elapsed() >= MAX_INTERVAL);
        holders.retain(|id, _| is_behind || state.stored.table.has_room_for(*id));
        drop(state);
        let (mut fetched, mut faults) = (Vec::new(), Vec::new());
        for (id, peers) in holders.into_iter().take(meshwork_identity::MAX_CLUSTER_SECRETS) {
            match self
                .node
                .call::<FetchConnection>(peers[random::number() as usize % peers.len()], id, FETCH_TIMEOUT)
                .await
            {
                Ok(connection) => fetched.push((id, connection)),
                // A restricted cluster takes no part in its mesh's connections.
                Err(RpcError::Forbidden { .. }) => drop(forbidden.insert(id)),
                Err(error) => faults.push(Fault::from_error(
                    code::CONNECTION_NOT_APPLIED,
                    format!("cannot fetch a connection to another mesh: {error}"),
                )),
            }
        }
        (fetched, faults)
    }

    async fn save_table(&self, table: &Table) -> io::Result<()> {
        files::replace(self.config.state_dir.join(FILE), Zeroizing::new(serde_json::to_vec(table)?)).await
    }

    async fn apply_table(&self, state: &mut State, table: Table) -> Result<(), NodeGone> {
        if table == state.stored.table {
            return Ok(());
        }
        let clusters = Vec::from_iter(table.connections.values().map(|it| &it.terms.remote.name));
        tracing::info!(?clusters, "the connections to other meshes changed");
        state.stored.table = table;
        self.node.watch_announcements().await?.notify_one();
        self.reconfigure(state).await
    }
}

fn newest_secret(state: &State, id: SideId) -> Option<SharedSecret> {
    state.keychain.newest().into_iter().find(|shared| shared.cluster == Some(id.scope()))
}
