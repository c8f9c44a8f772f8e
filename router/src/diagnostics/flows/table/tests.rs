use serde_json::{from_value, json};

use super::*;

const ALL: usize = usize::MAX;

fn directory(name: &str) -> Directory {
    let pod =
        json!({"sandbox": "s", "pod": {"namespace": name, "name": name}, "addresses": ["10.32.0.2", "10.32.0.3"]});
    let node = json!({"node": {"id": "1".repeat(32), "nickname": name}, "cluster": name, "overlay": [], "pods": [pod]});
    Directory::new(&[from_value(node).unwrap()])
}

fn connection(id: u32, bytes: u64) -> Observation {
    let target =
        Target { source: [10, 32, 0, 2].into(), destination: [10, 32, 0, 3].into(), protocol: 6, port: Some(80) };
    let bytes = Some([bytes, 0]);
    Observation { id, target, source_port: Some(id as u16), service: None, has_reply: true, has_ended: false, bytes }
}

/// A table with a clock and one reader.
struct Fixture {
    table: Table,
    now: Now,
    query: FlowQuery,
}

impl Fixture {
    fn new(follow: bool) -> Self {
        let now = Now { instant: Instant::now(), unix_s: 0.0 };
        Self { table: Table::new(7), now, query: FlowQuery { follow, ..FlowQuery::default() } }
    }

    /// One second passes, and a dump lists these connections.
    fn dump(&mut self, connections: impl IntoIterator<Item = Observation>) {
        self.now.instant += Duration::from_secs(1);
        let directory = directory("web");
        connections.into_iter().for_each(|seen| self.table.observe(self.now, &directory, &seen));
        self.table.end_dump(self.now);
        self.table.publish_counters(self.now);
    }

    fn read(&mut self, max_bytes: usize) -> FlowPage {
        let page = self.table.page(&self.query, Losses { flows: self.table.evicted(), ..Losses::default() }, max_bytes);
        self.query.cursor = Some(page.cursor);
        page
    }
}

#[test]
fn a_follower_gets_state_changes_at_once_and_counters_periodically() {
    let mut fixture = Fixture::new(true);
    let mut reported = Vec::new();
    for second in 0..9 {
        fixture.dump((second < 7).then(|| connection(1, second)));
        let flows = fixture.read(ALL).flows;
        reported.extend(flows.iter().map(|flow| (second, flow.state.unwrap(), flow.sent_bytes.unwrap())));
    }
    assert_eq!(reported, [(0, FlowState::Open, 0), (5, FlowState::Open, 5), (7, FlowState::Closed, 6)]);
}

#[test]
fn a_listing_returns_each_flow_once_and_ends_despite_changes() {
    let (mut fixture, mut ids) = (Fixture::new(false), Vec::new());
    for round in 0..20 {
        fixture.dump((0..10 + round).map(|id| Observation { has_ended: round % 2 == 0, ..connection(id, 0) }));
        ids.extend(fixture.read(1).flows.iter().map(|flow| flow.id));
    }
    assert_eq!(ids, Vec::from_iter(1..=10));
}

#[test]
fn the_table_is_bounded_and_evicted_open_connections_are_losses() {
    let (mut fixture, full) = (Fixture::new(true), MAX_FLOWS as u32);
    fixture.dump((0..100).map(|id| connection(id, 0)));
    assert_eq!(fixture.read(ALL).flows.len(), 100);
    fixture.dump((0..full + 130).map(|id| connection(id, 0)));
    let page = fixture.read(ALL);
    assert_eq!((page.flows.len(), page.lost.flows), (MAX_FLOWS, 130), "100 were read, but had not ended");

    fixture.dump((0..full + 130).map(|id| connection(id, 0)));
    let page = fixture.read(ALL);
    assert!(page.flows.is_empty() && page.lost.is_empty(), "evicted connections do not return");
    fixture.dump([]);
    assert!(fixture.table.ignored.is_empty());
    fixture.query.cursor = None;
    assert_eq!(fixture.read(1).lost.flows, 130, "a new reader has missed all of them");
}

#[test]
fn ended_flows_are_evicted_first_and_are_losses_only_if_unread() {
    let (mut fixture, full) = (Fixture::new(true), MAX_FLOWS as u32);
    let open_and_closed = |last| (0..last).map(|id| Observation { has_ended: id >= 10, ..connection(id, 0) });
    fixture.dump(open_and_closed(110));
    assert_eq!(fixture.read(ALL).flows.len(), 110);
    fixture.dump(open_and_closed(full + 130));
    assert_eq!(fixture.read(ALL).lost.flows, 30);
    assert_eq!(fixture.table.flows().filter(|(flow, _)| flow.state == Some(FlowState::Open)).count(), 10);
}

#[test]
fn an_idle_tcp_connection_outlasts_dns_queries_that_have_not_expired() {
    let (mut fixture, tcp) = (Fixture::new(true), connection(0, 0));
    let target = Target { protocol: 17, port: Some(53), ..tcp.target };
    let queries = (1..MAX_FLOWS as u32 + 5).map(|id| Observation { target, ..connection(id, 0) });
    fixture.dump([tcp].into_iter().chain(queries));
    assert_eq!(fixture.table.evicted(), 5);
    assert!(fixture.table.flows().any(|(flow, _)| flow.protocol == "tcp"));
}

#[test]
fn connections_without_a_pod_are_not_recorded() {
    let (mut fixture, mut foreign) = (Fixture::new(true), connection(1, 0));
    (foreign.target.source, foreign.target.destination) = ([192, 0, 2, 1].into(), [192, 0, 2, 2].into());
    fixture.dump([foreign, connection(2, 0)]);
    assert_eq!(fixture.read(ALL).flows.len(), 1);
}

#[test]
fn the_largest_flow_fits_a_response_between_nodes() {
    let (mut fixture, long) = (Fixture::new(true), "\"".repeat(5000));
    let seen = connection(1, u64::MAX);
    fixture.table.observe(fixture.now, &directory(&long), &seen);
    assert_eq!(fixture.table.undecided(), [seen.target]);
    let decision = Some(PolicyDecision::new(&vec![long.clone(); 99], &long));
    fixture.table.decide(fixture.now, &[(seen.target, [decision.clone(), decision])].into());
    assert_eq!(fixture.table.undecided(), []);
    let size = serde_json::to_vec(&fixture.read(ALL)).unwrap().len();
    assert!((10_000..13_000).contains(&size), "{size}");
}
