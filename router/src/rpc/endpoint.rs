//! Sends requests, admits those of other nodes and matches responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use meshwork_gossip::limits::MAX_PAYLOAD;
use meshwork_identity::Identity;
use meshwork_wire::{PeerId, frame};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::callers::CallerLimits;
use super::message::{Exchange, Message, Role, RpcNonces, Sequence};
use super::{
    Call, Caller, Callers, Outcome, PendingCall, Permission, RPC_TOPIC, Refusal, Request, RpcError, diagnostics,
};
use crate::config::RemoteDiagnostics;
use crate::membership::{Mesh, OwnedStore, StoreWriter};

/// Requests that await a response.
const MAX_PENDING: usize = 1024;

/// Calls in progress, for all callers together.
const MAX_RUNNING: usize = 256;

impl OwnedStore for RpcNonces {
    type Writer = Rpc;
}

pub(crate) struct Rpc {
    identity: Arc<Identity>,
    /// Who may call a method.
    callers_of: fn(&str) -> Option<Callers>,
    diagnostics: RemoteDiagnostics,
    nonce: u64,
    sent: u64,
    pending: BTreeMap<(PeerId, u64), (Exchange, oneshot::Sender<Outcome>)>,
    /// At most one entry per member. Entries stay, because they hold the replay protection.
    callers: BTreeMap<PeerId, CallerLimits>,
    running: Arc<Semaphore>,
    calls: mpsc::Sender<(Call, Responder)>,
    /// Holds calls until the server starts.
    unaccepted: Option<mpsc::Receiver<(Call, Responder)>>,
}

/// Where the response to a [`Call`] goes.
pub(crate) struct Responder {
    destination: Destination,
    _running: OwnedSemaphorePermit,
}

enum Destination {
    Local(oneshot::Sender<Outcome>),
    Remote { peer: PeerId, id: u64, exchange: Exchange },
}

impl Rpc {
    pub(crate) fn new(
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        identity: Arc<Identity>,
        callers_of: fn(&str) -> Option<Callers>,
    ) -> Self {
        let (nonce, (calls, unaccepted)) = (crate::support::random::number(), mpsc::channel(MAX_RUNNING));
        if let Err(error) = mesh.put::<RpcNonces>(now, &(), &nonce) {
            tracing::error!(%error, "failed to announce that this node accepts requests");
        }
        let (pending, callers, running) = (BTreeMap::new(), BTreeMap::new(), Arc::new(Semaphore::new(MAX_RUNNING)));
        let (diagnostics, unaccepted) = (RemoteDiagnostics::default(), Some(unaccepted));
        Self { identity, callers_of, diagnostics, nonce, sent: 0, pending, callers, running, calls, unaccepted }
    }

    pub(crate) const fn set_diagnostics(&mut self, diagnostics: RemoteDiagnostics) {
        self.diagnostics = diagnostics;
    }

    pub(crate) fn warning(&self, mesh: &Mesh) -> Option<String> {
        diagnostics::warning(self.diagnostics, mesh)
    }

    /// The queue of received calls. Only the first one returned is ever filled.
    pub(crate) fn accept(&mut self) -> mpsc::Receiver<(Call, Responder)> {
        self.unaccepted.take().unwrap_or_else(|| mpsc::channel(1).1)
    }

    pub(crate) fn call(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        peer: PeerId,
        request: Request,
    ) -> Result<PendingCall, RpcError> {
        let (name, (reply, outcome)) = (|| mesh.nickname_or_id(peer), oneshot::channel());
        let call = PendingCall { peer: name(), outcome };
        if peer == mesh.me() {
            let permit = self.reserve().ok_or_else(|| RpcError::RateLimited { peer: name() })?;
            let authorized = self.authorize(now, mesh, peer, request);
            self.start(authorized, Destination::Local(reply), permit);
            return Ok(call);
        }
        let unreachable = || RpcError::Unreachable { peer: name() };
        let is_usable = !mesh.is_dead_or_unknown(peer) && !mesh.trust().excludes(peer);
        let record = mesh.record(peer).filter(|_| is_usable).ok_or_else(unreachable)?;
        let nonce = mesh.gossip().get::<RpcNonces>(peer, &()).ok_or_else(|| RpcError::Unsupported { peer: name() })?;
        self.pending.retain(|_, (_, reply)| !reply.is_closed());
        if self.pending.len() >= MAX_PENDING {
            return Err(RpcError::RateLimited { peer: name() });
        }
        self.sent += 1;
        let sequence = (mesh.gossip().incarnation(), self.sent);
        let mut exchange =
            Exchange::new(Role::Caller, &self.identity, &record.noise_key, nonce).ok_or_else(unreachable)?;
        let (id, noise) = (crate::support::random::number(), exchange.encrypt(&request).ok_or_else(unreachable)?);
        self.pending.insert((peer, id), (exchange, reply));
        send(now, mesh, peer, &Message::Request { id, sequence, noise });
        Ok(call)
    }

    pub(crate) fn handle_message(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        from: PeerId,
        bytes: &[u8],
    ) {
        let Ok(message) = frame::decode(bytes, MAX_PAYLOAD) else {
            return tracing::debug!(peer = mesh.label(from), "ignored an invalid request message");
        };
        match message {
            _ if mesh.trust().excludes(from) => {}
            Message::Request { id, sequence, noise } => self.handle_request(now, mesh, from, (id, sequence), &noise),
            Message::Response { id, noise } => {
                if let Some((mut exchange, reply)) = self.pending.remove(&(from, id)) {
                    let invalid = || Err(Refusal::Failed("its response could not be decrypted".to_owned()));
                    let _ = reply.send(exchange.decrypt(&noise).unwrap_or_else(invalid));
                }
            }
            Message::RateLimited { id } => {
                if let Some((_, reply)) = self.pending.remove(&(from, id)) {
                    let _ = reply.send(Err(Refusal::RateLimited));
                }
            }
        }
    }

    fn handle_request(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        peer: PeerId,
        (id, sequence): (u64, Sequence),
        noise: &[u8],
    ) {
        let Some(key) = mesh.record(peer).map(|record| record.noise_key) else { return };
        let permit = self.reserve();
        let limits = self.callers.entry(peer).or_insert_with(|| CallerLimits::new(now));
        if !limits.is_new(sequence) {
            return tracing::debug!(peer = mesh.label(peer), "ignored a replayed request");
        }
        let Some(permit) = permit.filter(|_| limits.admit(now)) else {
            return send(now, mesh, peer, &Message::RateLimited { id });
        };
        let Some(mut exchange) = Exchange::new(Role::Responder, &self.identity, &key, self.nonce) else { return };
        let Some(request) = exchange.decrypt(noise) else {
            return tracing::debug!(peer = mesh.label(peer), "ignored a request for an earlier process");
        };
        limits.begin();
        let call = self.authorize(now, mesh, peer, request);
        self.start(call, Destination::Remote { peer, id, exchange }, permit);
    }

    /// Also logs the peers that call diagnostic methods.
    fn authorize(&mut self, now: Instant, mesh: &Mesh, peer: PeerId, request: Request) -> Call {
        let row = (self.callers_of)(&request.method);
        let permission = match row.filter(|row| mesh.gossip().allows(peer, row.access, row.privilege)) {
            None if mesh.trust().limits_of(peer).is_some() && row.is_some_and(|row| row.diagnostic.is_some()) => {
                Permission::Declined(
                    "the calling node lacks the role `inspect`; use an administrator node, or grant it with `meshctl trust certify`",
                )
            }
            None => Permission::Forbidden,
            Some(Callers { diagnostic: None, .. }) => Permission::Granted,
            Some(_) => {
                diagnostics::objection(self.diagnostics, mesh, peer).map_or(Permission::Granted, Permission::Declined)
            }
        };
        let is_served = permission == Permission::Granted;
        if let Some(method) = row.and_then(|row| row.diagnostic)
            && self.callers.get_mut(&peer).is_some_and(|limits| limits.should_log(now, method, is_served))
        {
            let (peer, cluster) = (mesh.label(peer), mesh.cluster_of(peer));
            match is_served {
                true => tracing::info!(peer, cluster, method, "served a diagnostic request"),
                false => tracing::warn!(peer, cluster, method, "refused a diagnostic request"),
            }
        }
        Call { caller: Caller { peer, is_local: peer == mesh.me() }, permission, request }
    }

    fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.running).try_acquire_owned().ok()
    }

    fn start(&self, call: Call, destination: Destination, permit: OwnedSemaphorePermit) {
        // The queue has room for every permit, and is closed only at shutdown.
        let _ = self.calls.try_send((call, Responder { destination, _running: permit }));
    }

    pub(crate) fn respond(
        &mut self,
        now: Instant,
        mesh: &mut StoreWriter<'_, Self>,
        responder: Responder,
        outcome: Outcome,
    ) {
        match responder.destination {
            Destination::Local(reply) => drop(reply.send(outcome)),
            Destination::Remote { peer, id, mut exchange } => {
                let noise = exchange.encrypt(&outcome).unwrap_or_default();
                if let Some(limits) = self.callers.get_mut(&peer) {
                    limits.end(noise.len());
                }
                // The caller may have been revoked meanwhile.
                if !mesh.trust().excludes(peer) {
                    send(now, mesh, peer, &Message::Response { id, noise });
                }
            }
        }
    }
}

fn send(now: Instant, mesh: &mut StoreWriter<'_, Rpc>, to: PeerId, message: &Message) {
    mesh.send(now, to, RPC_TOPIC, frame::encode(message));
}
