//! The thread over a real state directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use meshwork_ipam::{BlockState, Change, Config, HeldBlock, Init, MAX_ABSENCE};
use meshwork_wire::record::{PodRecord, RingBlock};

use super::liveness::Clock;
use super::*;

fn start(directory: &Path) -> (Allocator, mpsc::UnboundedReceiver<AddressEvent>) {
    let state = NodeState::open(directory, &mut crate::support::random::fill).expect("a state directory");
    start_with(directory, state, false, Box::new(|| Duration::ZERO))
}

fn start_with(
    directory: &Path,
    state: NodeState,
    resumed: bool,
    clock: Clock,
) -> (Allocator, mpsc::UnboundedReceiver<AddressEvent>) {
    let config = Config {
        identity: state.identity(),
        incarnation: state.next_incarnation().expect("a run"),
        range4: "10.32.0.0/12".parse().expect("a range"),
        range6: "fd4d:6573:6877::/48".parse().expect("a range"),
        init: Init::Join,
        resumed,
    };
    let ipam = Ipam::restore(config, state.load().expect("a snapshot"), Instant::now()).expect("an allocator");
    let (sender, events) = mpsc::unbounded_channel();
    let liveness = LivenessMarker::new(&directory.join("meshd.sock"), Some([1; 16]), clock);
    (Allocator::start(ipam, state, liveness, sender).expect("a thread"), events)
}

/// Stops the thread and waits until it has released the directory.
async fn end(allocator: Allocator, mut events: mpsc::UnboundedReceiver<AddressEvent>) {
    drop(allocator);
    while events.recv().await.is_some() {}
}

#[tokio::test]
async fn saved_targets_survive_restarts_until_deleted() {
    let directory = tempfile::tempdir().expect("a directory");
    let (allocator, events) = start(directory.path());
    for target in ["b:6783", "a:6783", "b:6783"] {
        allocator.remember_target(target.to_owned(), true).await.expect("recorded");
    }
    end(allocator, events).await;
    let (allocator, events) = start(directory.path());
    assert_eq!(allocator.targets(), ["a:6783", "b:6783"]);
    allocator.remember_target("a:6783".to_owned(), false).await.expect("recorded");
    end(allocator, events).await;
    assert_eq!(start(directory.path()).0.targets(), ["b:6783"]);
}

#[tokio::test]
async fn a_replaced_node_without_an_address_can_exit() {
    let directory = tempfile::tempdir().expect("a directory");
    let (allocator, mut events) = start(directory.path());
    allocator.lend().await.expect("lent").give_up();
    while events.recv().await.is_some() {}
    let asks = crate::node::lease_own_address(allocator);
    assert!(tokio::time::timeout(Duration::from_millis(10), asks).await.is_err(), "an address was leased");
}

#[test]
fn a_quarantined_lease_uses_only_locally_owned_addresses() {
    let directory = tempfile::tempdir().expect("a directory");
    let state = NodeState::open(directory.path(), &mut crate::support::random::fill).expect("a state directory");
    let (allocator, _events) = start_with(directory.path(), state, false, Box::new(|| Duration::ZERO));
    let lease = |sandbox: &str, addresses: [&str; 2]| Lease {
        name: PodKey { sandbox: sandbox.to_owned(), interface: "eth0".to_owned() },
        netns: String::new(),
        pod: PodRecord {
            namespace: String::new(),
            name: String::new(),
            labels: BTreeMap::new(),
            addresses: addresses.map(|address| address.parse().expect("an address")).to_vec(),
        },
        origin: meshwork_ipam::Origin::default(),
    };
    let [ours, lost] = [lease("ours", ["10.32.0.5", "fd00::5"]), lease("lost", ["10.40.0.5", "fd00::6"])];
    let heir = PeerId([2; 16]);
    let quarantined = |address: usize| [(lost.name.clone(), [(lost.pod.addresses[address], Some(heir))].into())].into();
    for (gone, left) in [(0, 1), (1, 0)] {
        let view = View { quarantined: quarantined(gone), ..(*allocator.view()).clone() };
        assert_eq!((view.usable(&ours), view.lost(&ours.name)), (ours.pod.addresses.clone(), None));
        assert_eq!(view.usable(&lost), [lost.pod.addresses[left]]);
        assert_eq!(view.lost(&lost.name), Some((lost.pod.addresses[gone], heir)));
    }
}

/// A directory whose node owns the whole range.
fn owner(directory: &Path) -> NodeState {
    let state = NodeState::open(directory, &mut crate::support::random::fill).expect("a state directory");
    let version = meshwork_wire::Version { incarnation: Incarnation(1), counter: 1 };
    let part = RingBlock { ring: [1; 16], epoch: 0, version, owner: state.identity().peer_id(), gift: None };
    let held = HeldBlock { part, holding: BlockState::Owned };
    state.commit(&[Change::PutPart { prefix: "10.32.0.0/12".parse().expect("a range"), held }]).expect("recorded");
    state
}

#[tokio::test]
async fn a_lease_request_after_a_long_suspend_waits_for_recovery() {
    let directory = tempfile::tempdir().expect("a directory");
    let seconds = Arc::new(AtomicU64::new(0));
    let clock = Arc::clone(&seconds);
    let clock: Clock = Box::new(move || Duration::from_secs(clock.load(Ordering::Relaxed)));
    let (allocator, _events) = start_with(directory.path(), owner(directory.path()), true, clock);
    let lease = |sandbox: &str| {
        let request = LeaseRequest { sandbox: sandbox.into(), interface: "eth0".into(), ..LeaseRequest::default() };
        allocator.lease(request, Duration::from_millis(200))
    };
    lease("before").await.expect("leased at once");
    seconds.fetch_add(MAX_ABSENCE.as_secs(), Ordering::Relaxed);
    lease("nap").await.expect("no peer can have removed it");
    seconds.fetch_add(MAX_ABSENCE.as_secs() + 1, Ordering::Relaxed);
    let refused = lease("after").await;
    assert!(matches!(refused, Err(LeaseError::WaitingForRing(_))), "{refused:?}");
}

#[tokio::test]
async fn reservations_survive_a_restart() {
    let directory = tempfile::tempdir().expect("a directory");
    let resume = |state: NodeState| start_with(directory.path(), state, true, Box::new(|| Duration::ZERO));
    let (allocator, events) = resume(owner(directory.path()));
    allocator.reserve((1..=9).map(|host| Ipv4Addr::new(10, 32, 0, host)).collect()).expect("queued");
    end(allocator, events).await;
    let (allocator, _events) =
        resume(NodeState::open(directory.path(), &mut crate::support::random::fill).expect("the state"));
    let request = LeaseRequest { sandbox: "pod".into(), interface: "eth0".into(), ..LeaseRequest::default() };
    let lease = allocator.lease(request, Duration::from_secs(30)).await.expect("a lease");
    let unreserved = Ipv4Addr::new(10, 32, 0, 10);
    let is_unreserved = |address: &IpAddr| matches!(address, IpAddr::V4(address) if *address >= unreserved);
    assert!(lease.pod.addresses.iter().any(is_unreserved), "{lease:?}");
}
