use std::time::Instant;

use futures_util::FutureExt as _;
use meshwork_gossip::Event;
use meshwork_identity::Secret;
use meshwork_wire::cluster::Affiliations;
use tokio::sync::mpsc;

use super::callers::{BURST, CallerLimits, LOG_INTERVAL, MAX_CONCURRENT};
use super::*;
use crate::access::callers_of;
use crate::config::RemoteDiagnostics;
use crate::membership::Mesh;
use crate::testing::{Fixture, identity, node, secrets};

const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns its request, under the name of a method with the wanted access.
struct Echo<const TRUSTED: bool>;

impl<const TRUSTED: bool> Method for Echo<TRUSTED> {
    const NAME: &'static str = if TRUSTED { "flows.read" } else { "netcheck" };
    type Request = String;
    type Response = String;
}

/// `h2` calls `h1`.
struct Pair {
    net: Fixture,
    peer: PeerId,
    caller: Rpc,
    server: Rpc,
    calls: mpsc::Receiver<(Call, Responder)>,
}

impl Pair {
    /// With a cluster name, the caller holds only the secret of that cluster.
    fn new(server_flags: &[&str], cluster: Option<&str>) -> Self {
        let mut net = Fixture::new(server_flags);
        let peer = match cluster {
            None => net.join(2, &["--cluster", "other"]),
            Some(cluster) => {
                let limited = vec![(cluster.to_owned(), Secret::generate([7; 32]))];
                net.mesh.set_secrets(net.now, secrets(1).with_limited(limited).unwrap());
                net.link(node(net.now, 2, &["--cluster", cluster], secrets(7)))
            }
        };
        let (now, me) = (net.now, net.mesh.me());
        let caller = Rpc::new(now, &mut net.peer(peer).writer(), identity(2), callers_of);
        let mut server = Rpc::new(now, &mut net.mesh.writer(), identity(1), callers_of);
        server.set_diagnostics(RemoteDiagnostics::Mesh);
        net.run(2);
        net.peer(peer).reload_record(me);
        Self { calls: server.accept(), net, peer, caller, server }
    }

    /// Returns the call and the message that a relay would see.
    fn send<M: Method>(&mut self, request: &M::Request) -> (PendingCall, Vec<u8>) {
        let (now, server, request) = (self.net.now, self.net.mesh.me(), Request::new::<M>(request).unwrap());
        let call = self.caller.call(now, &mut self.net.peer(self.peer).writer(), server, request).unwrap();
        let frames = transmitted(self.net.peer(self.peer));
        (call, received(now, &mut self.net.mesh, self.peer, frames))
    }

    /// Delivers a request. Returns whether it was executed.
    fn serve<M: Method<Request = String, Response = String>>(&mut self, request: &[u8]) -> bool {
        let now = self.net.now;
        self.server.handle_message(now, &mut self.net.mesh.writer(), self.peer, request);
        let Ok((call, responder)) = self.calls.try_recv() else { return false };
        let outcome = call.serve::<M, _>(async |_, text| Ok(text)).now_or_never().unwrap();
        self.server.respond(now, &mut self.net.mesh.writer(), responder, outcome);
        true
    }

    /// Delivers the response and returns what a relay would see.
    fn reply(&mut self) -> Vec<u8> {
        let (now, server, frames) = (self.net.now, self.net.mesh.me(), transmitted(&mut self.net.mesh));
        let response = received(now, self.net.peer(self.peer), server, frames);
        self.caller.handle_message(now, &mut self.net.peer(self.peer).writer(), server, &response);
        response
    }

    async fn echo<const TRUSTED: bool>(&mut self, text: &str) -> Result<String, RpcError> {
        let (call, request) = self.send::<Echo<TRUSTED>>(&text.to_owned());
        self.serve::<Echo<TRUSTED>>(&request);
        self.reply();
        call.response::<Echo<TRUSTED>>(TIMEOUT).await
    }
}

fn transmitted(mesh: &mut Mesh) -> Vec<Vec<u8>> {
    std::iter::from_fn(|| mesh.gossip_mut().poll_transmit()).map(|transmit| transmit.frame.to_vec()).collect()
}

fn received(now: Instant, mesh: &mut Mesh, from: PeerId, frames: Vec<Vec<u8>>) -> Vec<u8> {
    frames.iter().for_each(|frame| mesh.gossip_mut().receive(now, from, frame).unwrap());
    let payload = |event| if let Event::Message { payload, .. } = event { Some(payload) } else { None };
    std::iter::from_fn(|| mesh.gossip_mut().poll_event()).filter_map(payload).last().unwrap()
}

#[tokio::test]
async fn a_relay_can_neither_read_nor_replay_nor_alter_a_call() {
    let (mut pair, text) = (Pair::new(&[], None), "confidential".to_owned());
    let (_, mut altered) = pair.send::<Echo<true>>(&text);
    let (call, request) = pair.send::<Echo<true>>(&text);
    *altered.last_mut().unwrap() ^= 1;
    assert!(!pair.serve::<Echo<true>>(&altered));
    assert!(pair.serve::<Echo<true>>(&request));
    for message in [&request, &pair.reply()] {
        assert!(message.len() > text.len() && !String::from_utf8_lossy(message).contains(&text));
    }
    assert_eq!(call.response::<Echo<true>>(TIMEOUT).await, Ok(text));
    (0..2 * BURST as u32).for_each(|_| assert!(!pair.serve::<Echo<true>>(&request), "a replay"));
    assert!(pair.echo::<true>("next").await.is_ok(), "replays must not use up the caller's rate limit");

    pair.server = Rpc::new(pair.net.now, &mut pair.net.mesh.writer(), identity(1), callers_of);
    pair.server.set_diagnostics(RemoteDiagnostics::Mesh);
    pair.calls = pair.server.accept();
    assert!(!pair.serve::<Echo<true>>(&request), "a replay after a restart");
    pair.net.run(2);
    assert!(pair.echo::<true>("again").await.is_ok());
}

#[tokio::test]
async fn a_cluster_secret_is_trusted_only_in_its_cluster() {
    let mut foreign = Pair::new(&["--cluster", "core"], Some("edge"));
    assert_eq!(foreign.echo::<true>("a").await, Err(RpcError::Forbidden { peer: "h1".to_owned() }));
    assert!(foreign.echo::<false>("a").await.is_ok());
    assert!(Pair::new(&["--cluster", "edge"], Some("edge")).echo::<true>("a").await.is_ok());
}

#[tokio::test]
async fn the_setting_decides_which_holders_of_the_mesh_secret_run_diagnostics() {
    for (setting, cluster, objection, warns) in [
        (RemoteDiagnostics::Off, "other", Some("--remote-diagnostics=off"), false),
        (RemoteDiagnostics::Cluster, "other", None, false),
        (RemoteDiagnostics::Cluster, "core", Some("--remote-diagnostics=cluster"), false),
        (RemoteDiagnostics::Mesh, "core", None, false),
        (RemoteDiagnostics::MeshSinceUpgrade, "core", None, true),
        (RemoteDiagnostics::MeshSinceUpgrade, "other", None, false),
    ] {
        let mut pair = Pair::new(&["--cluster", cluster], None);
        pair.server.set_diagnostics(setting);
        match (pair.echo::<true>("a").await, objection) {
            (Ok(_), None) => {}
            (Err(RpcError::Declined { peer, reason }), Some(text)) => assert!(peer == "h1" && reason.contains(text)),
            other => panic!("{setting:?} in {cluster}: {other:?}"),
        }
        assert!(pair.echo::<false>("a").await.is_ok(), "netcheck is always served");
        assert_eq!(pair.server.warning(&pair.net.mesh).is_some(), warns, "{setting:?} in {cluster}");
    }
    let mut restricted = Pair::new(&["--cluster", "core"], Some("edge"));
    restricted.server.set_diagnostics(RemoteDiagnostics::MeshSinceUpgrade);
    assert_eq!(restricted.server.warning(&restricted.net.mesh), None, "that cluster is refused in any case");
}

#[test]
fn a_caller_is_logged_once_per_interval_for_each_method_and_outcome() {
    let now = Instant::now();
    let mut limits = CallerLimits::new(now);
    assert!(
        limits.should_log(now, "a", true) && limits.should_log(now, "a", false) && limits.should_log(now, "b", true)
    );
    assert!(!limits.should_log(now + LOG_INTERVAL / 2, "a", true));
    assert!(limits.should_log(now + LOG_INTERVAL, "a", true));
}

#[tokio::test]
async fn a_peer_without_authenticators_is_not_served() {
    let mut pair = Pair::new(&[], None);
    assert!(pair.echo::<true>("a").await.is_ok());
    let now = pair.net.now;
    assert!(pair.net.peer(pair.peer).gossip_mut().remove::<Affiliations>(now, &()));
    pair.net.run(2);
    let (_, request) = pair.send::<Echo<true>>(&"a".to_owned());
    assert!(!pair.serve::<Echo<true>>(&request));
}

#[tokio::test]
async fn the_largest_body_fits_a_gossip_message() {
    let largest = "x".repeat(MAX_BODY - 2);
    assert_eq!(Pair::new(&[], None).echo::<true>(&largest).await.as_ref(), Ok(&largest));
    assert_eq!(Request::new::<Echo<true>>(&(largest + "x")), Err(RpcError::TooLarge { bytes: MAX_BODY + 1 }));
}

#[tokio::test]
async fn a_caller_that_exceeds_its_burst_is_told_so_and_recovers() {
    let mut pair = Pair::new(&[], None);
    let mut served = 0.0;
    while served <= BURST && pair.echo::<true>("a").await.is_ok() {
        served += 1.0;
    }
    assert!((BURST * 0.9..=BURST).contains(&served), "{served}");
    assert_eq!(pair.echo::<true>("a").await, Err(RpcError::RateLimited { peer: "h1".to_owned() }));
    pair.net.run(1);
    assert!(pair.echo::<true>("a").await.is_ok());
}

#[test]
fn older_and_dead_peers_fail_at_once() {
    let mut net = Fixture::new(&[]);
    let (peer, mut rpc) = (net.join(2, &[]), Rpc::new(net.now, &mut net.mesh.writer(), identity(1), callers_of));
    let mut call = |net: &mut Fixture| {
        let request = Request::new::<Echo<true>>(&String::new()).unwrap();
        rpc.call(net.now, &mut net.mesh.writer(), peer, request).unwrap_err()
    };
    assert_eq!(call(&mut net), RpcError::Unsupported { peer: "h2".to_owned() });
    net.unlink(peer);
    net.run(60);
    assert_eq!(call(&mut net), RpcError::Unreachable { peer: "h2".to_owned() });
}

#[test]
fn reordered_requests_run_once_and_concurrency_is_bounded() {
    let (now, sequence) = (Instant::now(), |number| (meshwork_wire::Incarnation(1), number));
    let mut limits = CallerLimits::new(now);
    assert!(limits.is_new(sequence(2)) && limits.is_new(sequence(1)) && !limits.is_new(sequence(1)));
    for number in 0..MAX_CONCURRENT as u64 {
        assert!(limits.is_new(sequence(3 + number)) && limits.admit(now));
        limits.begin();
    }
    assert!(!limits.is_new(sequence(1)) && !limits.admit(now));
    limits.end(0);
    assert!(limits.admit(now));
}
