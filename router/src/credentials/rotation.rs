//! Runs the [`Keychain`]: saves it, applies it to the node, and exchanges keyrings with peers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meshwork_api::credentials::SharedSecret;
use meshwork_api::model::{API_VERSION, PeerName};
use meshwork_api::rotation::{Rotation, RotationOptions, RotationPhase, RotationReport, RotationStarted};
use meshwork_api::trust::TrustMode;
use meshwork_credentials::keychain::{Denied, HOLDERS_FILE, KEYRINGS_FILE, Keychain, MAX_KEYRINGS_BYTES, Scope};
use meshwork_credentials::keyring::Keyring;
use meshwork_credentials::status::{Phase, Presence, SecretStatus};
use meshwork_credentials::trust::Registry;
use meshwork_identity::Secrets;
use meshwork_identity::admission::Refused;
use meshwork_state::StateError;
use meshwork_wire::{PeerId, frame};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::connections::{Table, Usable};
use super::{EXCHANGE_TIMEOUT, files, introduction, secret_files};
use crate::config::Config;
use crate::membership::connected::is_scope;
use crate::membership::keyrings::{KeyringUpdate, PeerView};
use crate::membership::names::find_id;
use crate::node::{NameError, NodeGone, NodeHandle};
use crate::peering::control::dialer::TargetKey;
use crate::peering::control::{Exchange, ExchangeDialer, LinkError};

/// The pause between passes, which grows with the number of peers that a pass has read.
const PASS_INTERVAL: Duration = Duration::from_millis(100);
const PASS_INTERVAL_PER_PEER: Duration = Duration::from_micros(500);

/// The pause between exchanges with one peer. A node also waits this long before it asks peers that are not its neighbours.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Peers per revocation, and names per error message.
const MAX_REVOKED: usize = 256;
const MAX_NAMED: usize = 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RotationError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("cannot revoke this node itself; run the command on another node")]
    Oneself,
    #[error("cannot revoke more than {MAX_REVOKED} peers at once; use several commands")]
    TooMany,
    #[error(
        "cannot rotate the secret: the release on {0} cannot take part or is unknown; start, upgrade or remove those \
         nodes, or use --force, after which they may need an upgrade or a new token"
    )]
    TooOld(String),
    #[error("cannot rotate the secret, so nothing was changed: {0}; free some space or use another node")]
    Storage(#[from] io::Error),
    #[error(transparent)]
    Gone(#[from] NodeGone),
}

impl From<NodeGone> for LinkError {
    fn from(NodeGone: NodeGone) -> Self {
        Self::Closed("shutting down")
    }
}

/// The secrets before any rotation: those in the files, and those of connections to other meshes.
pub(crate) struct Stored {
    files: Secrets,
    pub(super) table: Table,
}

impl Stored {
    pub(crate) fn load(config: &Config, files: Secrets) -> Result<Self, StateError> {
        Ok(Self { files, table: super::connections::load(config)? })
    }

    pub(crate) fn usable(&self, config: &Config) -> Usable {
        self.table.usable(config, &self.files)
    }
}

/// Combines the secret files with the rotations in the state directory.
pub(crate) fn load_keychain(config: &Config, me: PeerId, configured: &Secrets) -> Result<Keychain, StateError> {
    let path = config.state_dir.join(KEYRINGS_FILE);
    let failed = |source| StateError::Io { path: path.clone(), source };
    let saved = files::read(&path, MAX_KEYRINGS_BYTES).map_err(failed)?;
    let mut keychain = Keychain::restore(me, configured, saved.as_deref().map(Vec::as_slice)).map_err(|error| {
        let remedy = "restore it, or delete it to get the keyrings from peers again";
        failed(io::Error::other(format!("{error}; {remedy}")))
    })?;
    let path = config.state_dir.join(HOLDERS_FILE);
    let restored = files::read(&path, MAX_KEYRINGS_BYTES)
        .and_then(|saved| saved.map_or(Ok(()), |saved| keychain.restore_holders(&saved).map_err(io::Error::other)));
    if let Err(error) = restored {
        tracing::warn!(%error, path = %path.display(), "failed to load the holders of the secrets; peers must prove them again");
    }
    Ok(keychain)
}

pub(super) struct State {
    pub(super) keychain: Keychain,
    pub(super) stored: Stored,
    /// Since when a peer has announced a keyring that this node lacks.
    pub(super) behind_since: Option<Instant>,
    saved: Option<Zeroizing<Vec<u8>>>,
    /// What the event loop has: the secrets, the statuses and the number of revoked identities.
    applied: Option<(Secrets, Vec<SecretStatus>, usize)>,
    outdated_files: Vec<String>,
    has_save_failed: bool,
    /// The last peer whose keyring was logged as unsigned.
    refused: Option<PeerId>,
}

impl State {
    fn observe(&mut self, view: &PeerView) {
        self.keychain.observe(&view.peers, |peer, secret| view.proves(peer, secret));
    }

    /// The live peers that announce a keyring which this node lacks.
    fn ahead(&self, view: &PeerView) -> Vec<PeerId> {
        let ahead = view.peers.iter().filter(|peer| peer.state == Presence::Alive && self.keychain.is_behind(peer));
        ahead.map(|peer| peer.id).collect()
    }
}

pub(crate) struct Rotator {
    pub(super) config: Arc<Config>,
    pub(super) node: NodeHandle,
    dialer: ExchangeDialer,
    /// Held until a change is saved and applied, so that no peer gets a secret which a crash could lose.
    pub(super) state: Mutex<State>,
    /// What [`HOLDERS_FILE`] contains. Locked before `state`, which is free while that file is written.
    holders: Mutex<Vec<u8>>,
}

impl Rotator {
    pub(crate) fn new(
        config: Arc<Config>,
        node: NodeHandle,
        dialer: ExchangeDialer,
        keychain: Keychain,
        stored: Stored,
    ) -> Self {
        let (saved, holders) = (keychain.to_saved(), keychain.holders());
        let state = State {
            keychain,
            stored,
            behind_since: None,
            saved,
            applied: None,
            outdated_files: Vec::new(),
            has_save_failed: false,
            refused: None,
        };
        Self { config, node, dialer, state: Mutex::new(state), holders: Mutex::new(holders) }
    }

    /// The newest secrets, the primary first. Those of connections are left out, because they travel with their terms.
    pub(crate) async fn newest(&self) -> Vec<SharedSecret> {
        let mut secrets = self.state.lock().await.keychain.newest();
        secrets.retain(|shared| !shared.cluster.as_deref().is_some_and(is_scope));
        secrets
    }

    /// Follows the secret files after they were reloaded.
    pub(crate) async fn configure(&self, configured: &Secrets) -> Result<(), NodeGone> {
        let mut state = self.state.lock().await;
        state.stored.files = configured.clone();
        self.reconfigure(&mut state).await
    }

    pub(super) async fn reconfigure(&self, state: &mut State) -> Result<(), NodeGone> {
        state.keychain.configure(&state.stored.usable(&self.config).secrets);
        state.applied = None;
        self.commit(state).await
    }

    /// Starts a rotation. It is durable on return.
    pub(crate) async fn rotate(&self, options: RotationOptions) -> Result<RotationReport, RotationError> {
        let (request, scope) = (options.request, if options.cluster_secret_only { Scope::Listed } else { Scope::All });
        if request.revoke.len() > MAX_REVOKED {
            return Err(RotationError::TooMany);
        }
        let mut state = self.state.lock().await;
        let view = self.observe(&mut state).await?;
        let (members, mut revoked) = (state.keychain.progress(&view.peers).members, Vec::new());
        for name in request.revoke {
            revoked.push(match self.node.revocation_target(name).await? {
                Err(NameError::Unknown(name)) => PeerName { id: find_id(&members, &name)?, nickname: String::new() },
                found => found?,
            });
        }
        let ids: Vec<PeerId> = revoked.iter().map(|peer| peer.id).collect();
        if ids.contains(&self.dialer.peer_id()) {
            return Err(RotationError::Oneself);
        }
        let too_old = self.names(state.keychain.too_old_in(scope, &view.peers, &ids)).await?;
        if !too_old.is_empty() && !request.force {
            return Err(RotationError::TooOld(list(&too_old)));
        }
        let mut keychain = state.keychain.clone();
        let dropped = self.names(keychain.rotate_in(scope, &view.peers, &ids, &mut random_secret)).await?;
        self.save(&keychain, &mut state.saved).await?;
        let known: Vec<_> = keychain.newest().into_iter().flat_map(|shared| shared.replaces).collect();
        let accepted = keychain.secrets();
        let pairs = keychain.newest().into_iter().zip(state.keychain.newest());
        let replaced = BTreeSet::from_iter(pairs.filter(|(new, old)| new != old).map(|(new, _)| new.cluster));
        state.keychain = keychain;
        tracing::warn!(revoked = list(&revoked), dropped = list(&dropped), "started a secret rotation");
        self.commit(&mut state).await?;
        let is_known = |key_id| known.contains(&key_id) || accepted.by_key_id(key_id).is_some();
        let with_other_secrets =
            revoked.iter().filter(|peer| view.has_other_secret(peer.id, is_known)).cloned().collect();
        let mut report = RotationReport::from(RotationStarted { revoked, with_other_secrets, dropped, too_old });
        report.replaces_mesh_secret = Some(replaced.contains(&None));
        let connected = state.stored.usable(&self.config).connected;
        let name = |scope: String| connected.by_scope(&scope).map_or(scope, |(_, terms)| terms.remote.name.clone());
        report.replaces_cluster_secrets = replaced.into_iter().flatten().map(name).collect();
        Ok(report)
    }

    pub(crate) async fn status(&self) -> Result<Rotation, NodeGone> {
        let mut state = self.state.lock().await;
        let view = self.observe(&mut state).await?;
        let progress = state.keychain.progress(&view.peers);
        let key_id = state.keychain.statuses().into_iter().flat_map(|status| status.lineage).next();
        let rotation = Rotation {
            api: API_VERSION,
            key_id: data_encoding::HEXLOWER.encode(&key_id.unwrap_or_default()),
            phase: match progress.phase {
                Phase::Distributing => RotationPhase::Distributing,
                Phase::Switching => RotationPhase::Switching,
                Phase::Complete => RotationPhase::Complete,
            },
            members: progress.members.len(),
            pending: self.names(progress.pending).await?,
            offline: self.names(progress.offline).await?,
            revoked: self.names(state.keychain.enrollment().revoked).await?,
            outdated_files: state.outdated_files.clone(),
        };
        drop(state);
        // The members that are reported must outlast a crash.
        self.save_holders().await;
        Ok(rotation)
    }

    /// Follows the peers until the event loop ends. Outside a rotation it reads only the peers that have changed, and otherwise sleeps.
    pub(super) async fn run(self: Arc<Self>) -> Result<(), NodeGone> {
        self.commit(&mut *self.state.lock().await).await?;
        let (changed, mut sources, mut is_busy) = (self.node.watch_keyring_peers().await?, Sources::default(), true);
        loop {
            let mut state = self.state.lock().await;
            let mut view = self.node.changed_keyring_peers().await?;
            state.observe(&view);
            if is_busy || state.keychain.is_rotating() || !state.ahead(&view).is_empty() {
                view = self.observe(&mut state).await?;
                state.keychain.advance(Instant::now(), &view.peers);
            }
            self.commit(&mut state).await?;
            let ahead = state.ahead(&view);
            state.behind_since = sources.behind_since.filter(|_| !ahead.is_empty());
            is_busy = state.keychain.is_rotating() || !ahead.is_empty();
            drop(state);
            if let Some((peer, address)) = sources.next(Instant::now(), &ahead, &view) {
                let rotator = Arc::clone(&self);
                tokio::spawn(async move {
                    let result = timeout(EXCHANGE_TIMEOUT, rotator.dial(&TargetKey::Endpoint(peer, address))).await;
                    if let Err(error) = result.unwrap_or(Err(LinkError::Slow)) {
                        tracing::debug!(%peer, %error, "failed to fetch a newer keyring");
                    }
                });
            }
            let pause = PASS_INTERVAL + PASS_INTERVAL_PER_PEER * view.peers.len() as u32;
            drop(view);
            self.save_holders().await;
            sleep(pause).await;
            if !is_busy {
                changed.notified().await;
            }
        }
    }

    /// Exchanges keyrings with the node at `target`.
    pub(super) async fn dial(&self, target: &TargetKey) -> Result<(), LinkError> {
        self.synchronize(self.dialer.connect(target).await?).await
    }

    /// Exchanges keyrings on a connection that this node has opened.
    pub(super) async fn synchronize(&self, mut exchange: Exchange) -> Result<(), LinkError> {
        let peer = exchange.channel().theirs.peer_id();
        let standing = self.offer(peer).await?.map(drop);
        if standing == Err(Denied::Revoked) {
            return Err(LinkError::Closed("the peer was revoked"));
        }
        let received = match introduction::open(&self.node, &mut exchange).await {
            Ok(()) => self.receive(&mut exchange).await,
            failure => failure,
        };
        // A stored peer has proved no secret that this node was given since, but it may still explain the refusal.
        if matches!(received, Err(LinkError::Rejected(Refused::CutOff)))
            && (standing.is_ok() || !self.node.nicknames(vec![peer]).await?.concat().is_empty())
        {
            self.node.revoked_by(peer).await?;
        }
        received?;
        let keyrings = self.offer(peer).await?.unwrap_or_default();
        exchange.finish(&Zeroizing::new(frame::encode(&keyrings))).await
    }

    /// The other side of [`Self::synchronize`].
    pub(super) async fn answer(&self, mut exchange: Exchange) -> Result<(), LinkError> {
        let offer = self.offer(exchange.channel().theirs.peer_id()).await?;
        match offer {
            Ok(keyrings) => exchange.send(&Zeroizing::new(frame::encode(&keyrings))).await?,
            Err(denied) => {
                let refused = if denied == Denied::Revoked { Refused::CutOff } else { Refused::WrongSecret };
                exchange.refuse(&refused).await;
                return Err(refused.into());
            }
        }
        self.receive(&mut exchange).await
    }

    /// The keyrings for a peer. Under enforcement, it also needs a certificate, because any holder of a secret
    /// can add to its members.
    async fn offer(&self, peer: PeerId) -> Result<Result<Vec<Keyring>, Denied>, NodeGone> {
        let read = move |it: &Registry| (it.revoked().contains(&peer), it.mode(), it.claims(peer).is_some());
        let standing = self.node.registry(read).await?;
        let keychain = &self.state.lock().await.keychain;
        Ok(match standing {
            (true, ..) => Err(Denied::Revoked),
            (_, TrustMode::Enforce, false) => {
                let mut keychain = keychain.clone();
                keychain.retain_members(|cluster, _| cluster.is_some_and(is_scope));
                keychain.offer(peer)
            }
            _ => keychain.offer(peer),
        })
    }

    async fn receive(&self, exchange: &mut Exchange) -> Result<(), LinkError> {
        let received = Zeroizing::new(exchange.receive(MAX_KEYRINGS_BYTES).await?);
        let mut keyrings: Vec<Keyring> =
            frame::decode(&received, MAX_KEYRINGS_BYTES).map_err(|_| LinkError::Misbehaved("malformed keyring"))?;
        let mut state = self.state.lock().await;
        let me = self.dialer.peer_id();
        let read = move |it: &Registry| {
            (it.mode(), it.keyrings(), it.is_administrator(me), it.certified().map(|(id, _)| id).collect())
        };
        if let (TrustMode::Enforce, signed, merges, certified) = self.node.registry(read).await? {
            let (count, peer) = (keyrings.len(), exchange.channel().theirs.peer_id());
            state.keychain.retain_signed(&mut keyrings, &signed, merges, is_scope);
            state.keychain.correct_members(&mut keyrings, &certified, is_scope);
            if keyrings.len() < count && state.refused.replace(peer) != Some(peer) {
                tracing::warn!(%peer, "ignored a secret that no administrator has signed, or that one must merge first");
            }
        }
        state.keychain.receive(exchange.channel().theirs.peer_id(), keyrings, &mut random_secret);
        Ok(self.commit(&mut state).await?)
    }

    /// Reads all peers.
    async fn observe(&self, state: &mut State) -> Result<PeerView, NodeGone> {
        let view = self.node.keyring_peers().await?;
        state.observe(&view);
        Ok(view)
    }

    async fn save_holders(&self) {
        let mut saved = self.holders.lock().await;
        let current = self.state.lock().await.keychain.holders();
        if current != *saved {
            match files::replace(self.config.state_dir.join(HOLDERS_FILE), Zeroizing::new(current.clone())).await {
                Ok(()) => *saved = current,
                Err(error) => tracing::debug!(%error, "failed to save the holders of the secrets; retrying later"),
            }
        }
    }

    async fn save(&self, keychain: &Keychain, saved: &mut Option<Zeroizing<Vec<u8>>>) -> io::Result<()> {
        if let Some(content) = keychain.to_saved().filter(|content| Some(content) != saved.as_ref()) {
            files::replace(self.config.state_dir.join(KEYRINGS_FILE), content.clone()).await?;
            *saved = Some(content);
        }
        Ok(())
    }

    /// Saves and applies the keychain as far as it has changed. A full disk must not delay a revocation, and after a restart the node
    /// would catch up again.
    async fn commit(
        &self,
        State { keychain, stored, saved, applied, outdated_files, has_save_failed, .. }: &mut State,
    ) -> Result<(), NodeGone> {
        let failure = self.save(keychain, saved).await.err();
        if let Some(error) = failure.as_ref().filter(|_| !*has_save_failed) {
            tracing::error!(%error, "failed to save the rotated secret; it stays in use, and the write will be retried");
        }
        *has_save_failed = failure.is_some();
        let digests = keychain.digests();
        if !digests.is_empty() {
            self.node.change_registry(|signer, mesh| signer.endorse(mesh, digests)).await?;
        }
        let (secrets, enrollment, statuses) = (keychain.secrets(), keychain.enrollment(), keychain.statuses());
        let summary = Some((secrets.clone(), statuses.clone(), enrollment.revoked.len()));
        if summary != *applied {
            let mut connected = stored.usable(&self.config).connected;
            connected.revoked = &enrollment.revoked - &keychain.revoked_under(|name| !name.is_some_and(is_scope));
            self.node.apply_keyrings(KeyringUpdate { secrets, enrollment, statuses, connected }).await?;
            *applied = summary;
            *outdated_files = secret_files::update(&self.config, keychain).await;
        }
        Ok(())
    }

    async fn names(&self, ids: impl IntoIterator<Item = PeerId>) -> Result<Vec<PeerName>, NodeGone> {
        let ids = Vec::from_iter(ids);
        let nicknames = self.node.nicknames(ids.clone()).await?;
        Ok(ids.into_iter().zip(nicknames).map(|(id, nickname)| PeerName { id, nickname }).collect())
    }
}

/// Chooses the peers to fetch a newer keyring from. Neighbours come first, so that a large mesh does not ask one node.
#[derive(Default)]
struct Sources {
    behind_since: Option<Instant>,
    asked: BTreeMap<PeerId, Instant>,
}

impl Sources {
    fn next(&mut self, now: Instant, ahead: &[PeerId], view: &PeerView) -> Option<(PeerId, SocketAddr)> {
        self.asked.retain(|_, at| now < *at + RETRY_INTERVAL);
        self.behind_since = (!ahead.is_empty()).then(|| self.behind_since.unwrap_or(now));
        let is_overdue = now >= self.behind_since? + RETRY_INTERVAL;
        let candidates = || ahead.iter().copied().filter(|peer| !self.asked.contains_key(peer));
        let neighbour = candidates().find_map(|peer| Some((peer, *view.neighbours.get(&peer)?)));
        let (peer, address) = neighbour.or_else(|| {
            let others = candidates().filter_map(|peer| Some((peer, view.endpoints.get(&peer)?)));
            let others: Vec<_> =
                others.flat_map(|(peer, endpoints)| endpoints.iter().map(move |at| (peer, *at))).collect();
            others.get(crate::support::random::number() as usize % others.len().max(1)).copied().filter(|_| is_overdue)
        })?;
        self.asked.insert(peer, now);
        Some((peer, address))
    }
}

fn random_secret() -> [u8; 32] {
    let mut random = [0; 32];
    crate::support::random::fill(&mut random);
    random
}

fn list(peers: &[PeerName]) -> String {
    let named = peers.iter().take(MAX_NAMED).map(|peer| format!("{}({})", peer.id.short(), peer.nickname));
    let rest = peers.len().checked_sub(MAX_NAMED).filter(|rest| *rest > 0).map(|rest| format!("{rest} more"));
    named.chain(rest).collect::<Vec<_>>().join(", ")
}
