//! Requests from operators and container runtimes, and checks of the replies.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use meshwork_ipam::{Claim, Input, Lease, LeaseError, LeaseRequest, LeaveError, Origin, RemovalError, SeenNamespace};
use meshwork_wire::record::PodKey;

use super::World;
use super::node::Request;
use super::pods::Pod;

const INTERFACE: &str = "eth0";

pub fn pod(node: usize, sandbox: &str) -> Pod {
    (node, PodKey { sandbox: sandbox.to_owned(), interface: INTERFACE.to_owned() })
}

impl World {
    fn register(&mut self, node: usize, timeout: Duration, request: Request) -> Option<u64> {
        self.tokens += 1;
        if !self.nodes[node].is_running() {
            return None;
        }
        self.note(|| format!("node {node} receives {request:?}, timeout {timeout:?}"));
        let deadline = self.now + timeout;
        self.nodes[node].open.insert(self.tokens, (deadline, request));
        Some(self.tokens)
    }

    /// Requests a lease for a new or running pod.
    pub fn lease(&mut self, node: usize, sandbox: &str, timeout: Duration) {
        self.request_lease(node, sandbox, None, timeout);
    }

    /// Requests a lease, optionally claiming an address.
    pub fn request_lease(&mut self, node: usize, sandbox: &str, wished: Option<Ipv4Addr>, timeout: Duration) {
        let pod = pod(node, sandbox);
        let namespace = self.pods.namespace(&pod, self.tokens + 1);
        let Some(token) = self.register(node, timeout, Request::Lease(pod.1.clone(), namespace)) else { return };
        let seen = SeenNamespace { device: 4, inode: namespace, boot: [self.nodes[node].boot; 16] };
        let origin = Origin { namespace: Some(seen), ..Origin::default() };
        let PodKey { sandbox, interface } = pod.1;
        let request = LeaseRequest {
            sandbox,
            interface,
            wished,
            claim: wished.map(|_| Claim::Moves),
            origin,
            ..LeaseRequest::default()
        };
        self.input(node, Input::Lease { token, request, deadline: self.now + timeout });
    }

    /// Stops a pod, and releases its lease if the daemon is running.
    pub fn release(&mut self, node: usize, sandbox: &str) {
        let (_, name) = pod(node, sandbox);
        for (_, request) in self.nodes[node].open.values_mut() {
            if matches!(request, Request::Lease(of, _) if *of == name) {
                *request = Request::Abandoned;
            }
        }
        self.pods.end(&(node, name));
        if let Some(token) = self.register(node, Duration::ZERO, Request::Release) {
            self.input(node, Input::Release { token, sandbox: sandbox.to_owned(), interface: None });
        }
    }

    /// Releases the leases of stopped pods, like the daemon's garbage collection.
    pub fn reconcile(&mut self, node: usize) {
        if !self.nodes[node].is_running() {
            return;
        }
        let is_leaked = |lease: &&Lease| self.pods.get(&(node, lease.name.clone())).is_none();
        let leaked: Vec<Lease> = self.ipam(node).leases().filter(is_leaked).cloned().collect();
        for lease in leaked {
            if let Some(token) = self.register(node, Duration::ZERO, Request::Release) {
                self.input(node, Input::ReleaseUnchanged { token, lease });
            }
        }
    }

    pub fn remove(&mut self, node: usize, peer: usize, force: bool, timeout: Duration) {
        let id = self.id(peer);
        if let Some(token) = self.register(node, timeout, Request::Remove(id)) {
            self.input(node, Input::Remove { token, peer: id, force, deadline: self.now + timeout });
        }
    }

    pub fn leave(&mut self, node: usize, timeout: Duration) {
        if let Some(token) = self.register(node, timeout, Request::Leave) {
            self.nodes[node].leaves = true;
            self.input(node, Input::Leave { token, deadline: self.now + timeout });
        }
    }

    /// Checks that a request is answered only once.
    pub fn answered(&mut self, node: usize, token: u64) -> Option<Request> {
        let request = self.nodes[node].open.remove(&token).map(|(_, request)| request);
        if request.is_none() {
            self.fail(|| format!("node {node} answers request {token} twice"));
        }
        request
    }

    pub fn granted(&mut self, node: usize, token: u64, lease: &Lease) {
        let request = self.answered(node, token);
        let addresses = &lease.pod.addresses;
        self.note(|| format!("node {node} grants {addresses:?} to {}", lease.name.sandbox));
        self.stats.granted += 1;
        self.stats.unconfirmed += u64::from(!self.ipam(node).is_proven());
        let Some(Request::Lease(name, namespace)) = request else { return };
        let pod = (node, name);
        let before = self.pods.get(&pod).map(|running| running.addresses.clone());
        // A quarantined pod restarts with another address.
        let is_kept = |address: &IpAddr| matches!(address, IpAddr::V4(v4) if !self.is_tainted(*v4));
        if before.as_ref().is_some_and(|before| before != addresses && before.iter().any(is_kept)) {
            self.fail(|| format!("a running pod of node {node} changed from {before:?} to {addresses:?}"));
        }
        if let Some((address, other)) = self.pods.hold(&pod, namespace, addresses) {
            self.on_duplicate(address, &pod, &other);
        }
    }

    pub fn refused(&mut self, node: usize, token: u64, error: &LeaseError) {
        self.note(|| format!("node {node} refuses request {token}: {error}"));
        self.answered(node, token);
        *self.stats.refused.entry(error.code().to_owned()).or_default() += 1;
    }

    pub fn removed(&mut self, node: usize, token: u64, outcome: Result<u64, RemovalError>) {
        self.note(|| format!("node {node} answers a removal: {outcome:?}"));
        let Some(Request::Remove(peer)) = self.answered(node, token) else { return };
        self.stats.removed += u64::from(outcome.is_ok());
        if let Some(peer) = self.index(peer) {
            self.nodes[peer].is_reclaimed |= outcome.is_ok() && self.nodes[peer].is_destroyed;
            self.nodes[peer].removal = Some(outcome);
        }
    }

    pub fn left(&mut self, node: usize, token: u64, outcome: Result<(), LeaveError>) {
        self.note(|| format!("node {node} answers a drain: {outcome:?}"));
        self.answered(node, token);
        self.stats.left += u64::from(outcome.is_ok());
    }
}
