//! The routes of the control API, with their request and response types.

use super::{Document, schema};
use crate::{
    check, connection, connectivity, credentials, dns, event, flows, health, model, netcheck, policy, rotation,
    service, trust,
};

pub(super) fn describe(api: &mut Document) {
    api.get("/v1/status", "Show health, drop counters and summaries").returns::<model::StatusReport>();
    api.get("/v1/health", "Show the latest results of the datapath probe").returns::<health::ProbeReport>();
    api.get("/v1/version", "Show the daemon, API and protocol versions").returns::<model::VersionInfo>();
    api.get("/v1/events", "List recent events").returns::<event::Events>().watch::<event::Event>();
    api.post("/v1/log", "Set the log filter").body::<model::LogFilter>().returns::<model::Done>();
    api.post("/v1/takeover", "Hand over to a new daemon (internal)").upgrades("meshwork-takeover");

    api.get("/v1/peers", "List the nodes of the mesh").returns::<model::PeersReport>();
    api.post("/v1/peers/remove", "Remove a dead peer and take over its blocks")
        .body::<model::Removal>()
        .returns::<model::RemovalReport>();
    api.get("/v1/connections", "List this node's control links and targets").returns::<model::Connections>();
    api.get("/v1/links", "List all control links of the mesh").returns::<model::MeshLinks>();
    api.post("/v1/connect", "Add a dial target").body::<model::Target>().returns::<model::Target>();
    api.post("/v1/forget", "Remove a dial target").body::<model::Target>().returns::<model::Done>();
    api.get("/v1/clusters", "List clusters").returns::<model::Clusters>();
    api.post("/v1/clusters/remove", "Revoke a cluster").body::<model::ClusterName>().returns::<model::RevokedCluster>();
    api.post("/v1/clusters/admit", "Readmit a revoked cluster").body::<model::ClusterName>().returns::<model::Done>();
    api.get("/v1/clusters/profile", "Show this mesh's networks and connections").returns::<connection::Profile>();
    api.post("/v1/clusters/offer", "Create a token with which another mesh connects")
        .body::<credentials::TokenRequest>()
        .returns::<connection::Offer>();
    api.post("/v1/clusters/inspect", "Fetch the profile of a token's mesh")
        .body::<connection::Offer>()
        .returns::<connection::Profile>();
    api.post("/v1/clusters/connect", "Connect to another mesh; idempotent")
        .body::<connection::ConnectRequest>()
        .returns::<model::Done>();
    api.post("/v1/clusters/disconnect", "Remove this side of a connection")
        .body::<connection::DisconnectRequest>()
        .returns::<model::Done>();
    api.get("/v1/trust", "Show administrators, certificates and what they refuse").returns::<trust::TrustReport>();
    api.post("/v1/trust/change", "Make or plan a signed change")
        .body::<trust::ChangeRequest>()
        .returns::<trust::ChangePlan>();
    api.post("/v1/trust/documents", "Submit signed documents").body::<trust::Documents>().returns::<model::Done>();
    api.post("/v1/trust/chain", "Fetch the root and the certificates that admit a node")
        .body::<trust::Subject>()
        .returns::<trust::Documents>();
    api.post("/v1/trust/request", "Create this node's request to an issuer")
        .body::<trust::Subject>()
        .returns::<trust::SignedDocument>();
    api.post("/v1/trust/accept", "Follow a root that no administrator has signed")
        .body::<trust::RootChoice>()
        .returns::<model::Done>();
    api.post("/v1/trust/reset", "Discard this node's root and certificates").returns::<model::Done>();
    api.get("/v1/tokens", "List join tokens").returns::<credentials::TokenList>();
    api.post("/v1/tokens", "Create a join token")
        .body::<credentials::TokenOptions>()
        .returns::<credentials::NewToken>();
    api.post("/v1/tokens/revoke", "Revoke a join token")
        .body::<credentials::TokenRevocation>()
        .returns::<model::Done>();
    api.get("/v1/secret", "Show the progress of secret rotation").returns::<rotation::Rotation>();
    api.post("/v1/secret/rotate", "Start a secret rotation, optionally revoking peers")
        .body::<rotation::RotationOptions>()
        .returns::<rotation::RotationReport>();
    api.post("/v1/secret/export", "Return the newest secrets (used by mesh-cluster)")
        .body::<model::Done>()
        .returns::<rotation::ExportedSecrets>();

    api.get("/v1/paths", "List active and candidate data paths").returns::<model::PathsReport>();
    api.post("/v1/ping", "Probe the data path to a peer once")
        .body::<netcheck::Ping>()
        .returns::<netcheck::PingReply>();
    api.post("/v1/netcheck", "Test UDP reachability, NAT and relays")
        .body::<model::Done>()
        .returns::<netcheck::Netcheck>();
    api.post("/v1/trace", "Send a packet and report each step of its path")
        .body::<crate::trace::TraceRequest>()
        .returns::<crate::trace::TraceReport>();
    api.post("/v1/seal", "Force encryption to a peer, or stop forcing it")
        .body::<model::ForceEncryption>()
        .returns::<model::Done>();
    api.get("/v1/bgp", "List BGP sessions and announced prefixes").returns::<model::Bgp>();
    api.get("/v1/routes", "List subnet routes and their advertisers").returns::<model::SubnetRoutes>();
    api.get("/v1/multicast", "List multicast groups, subscribers and senders").returns::<model::Multicast>();
    api.post("/v1/connectivity", "Perform a step of a connectivity test on any node")
        .body::<connectivity::TestRequest>()
        .returns::<connectivity::TestResponse>();
    api.post("/v1/flows", "Read a page of one node's flows").body::<flows::FlowQuery>().returns::<flows::FlowPage>();
    api.post("/v1/flows/map", "Sum one node's flows by workload").body::<flows::MapQuery>().returns::<flows::NodeMap>();
    api.post("/v1/expose", "Accept connections to the host").returns::<model::Exposure>();
    api.post("/v1/hide", "Reject connections to the host").returns::<model::Exposure>();

    api.get("/v1/ipam", "Show the ring, witnesses and leases").returns::<model::Ipam>();
    api.get("/v1/ipam/check", "List IPAM inconsistencies").returns::<check::Check>();
    api.post("/v1/ipam/adopt", "Take the addresses that have no known owner").returns::<model::Done>();
    api.post("/v1/ipam/trust", "Accept the local IPAM state without witnesses").returns::<model::Done>();
    api.post("/v1/ipam/reservations", "Lease these addresses only on request (used by mesh-cluster)")
        .body::<model::Reservations>()
        .returns::<model::Done>();
    api.post("/v1/ipam/reclaim", "Free orphaned leases").body::<check::Reclaim>().returns::<check::Reclaimed>();
    api.get("/v1/pools", "List address pools").returns::<model::Pools>();
    api.post("/v1/pools", "Create a pool; idempotent").body::<model::PoolRequest>().returns::<model::Pool>();
    api.post("/v1/pools/remove", "Remove a pool").body::<model::PoolRemoval>().returns::<model::Done>();
    api.post("/v1/drain", "Stop leasing and transfer this node's blocks")
        .body::<model::Drain>()
        .returns::<model::Drained>();
    api.post("/v1/drain/cancel", "End a drain and lease again; idempotent").returns::<model::Done>();
    api.get("/v1/pods", "List local leases").returns::<model::Leases>().watch::<event::PodChange>();
    api.post("/v1/pods", "Create a lease; idempotent").body::<model::FloatingLeaseRequest>().returns::<model::Lease>();
    api.post("/v1/pods/confirm", "Route a pod and wait until it is reachable")
        .body::<model::LeaseName>()
        .returns::<model::Lease>();
    api.post("/v1/pods/release", "Free a lease and remove its interface; idempotent")
        .body::<model::LeaseName>()
        .returns::<model::Done>();
    api.post("/v1/pods/external", "Replace the pods of another CNI (used by mesh-cluster)")
        .body::<crate::external::ExternalPods>()
        .returns::<model::Done>();
    api.get("/v1/floating", "List floating addresses and their holders").returns::<model::FloatingAddresses>();
    api.get("/v1/pods/mesh", "List the pods of all nodes")
        .returns::<policy::MeshPods>()
        .watch::<policy::MeshPodsChange>();

    api.get("/v1/dns", "List the mesh zone").returns::<dns::DnsRecords>();
    api.get("/v1/dns/lookup", "Resolve a name as a pod would")
        .returns::<dns::Answers>()
        .required("name", "A name, or an address for a reverse lookup")
        .optional("type", "Record type; A and AAAA by default");
    api.post("/v1/dns/add", "Add a static record").body::<dns::DnsRecordChange>().returns::<dns::DnsRecordChange>();
    api.post("/v1/dns/remove", "Remove static records")
        .body::<dns::DnsRecordChange>()
        .returns::<dns::DnsRecordChange>();
    api.get("/v1/services", "List exported services")
        .optional("proxy", "Also list the frontends of the service proxy: `?proxy`")
        .returns::<crate::service_proxy::ServicesReport>();
    api.post("/v1/services/offer", "Replace all exports of one source")
        .body::<service::ExportsRequest>()
        .returns::<model::Done>();
    api.post("/v1/services/host", "Set or remove one export")
        .body::<service::HostExportRequest>()
        .returns::<service::HostExported>();

    api.get("/v1/policy", "List policies (proxied to mesh-npc)").returns::<policy::PolicyList>();
    api.get("/v1/policy/explain", "Explain a verdict (proxied to mesh-npc)")
        .returns::<schema::PolicyVerdict>()
        .required("from", "Source pod: `[CLUSTER/]NAMESPACE/POD`")
        .required("to", "Destination pod")
        .required("port", "`PORT[/PROTOCOL]`")
        .optional("group", "Multicast group address")
        .optional("staged", "Treat staged policies as enforced");
    api.get("/v1/policy/drops", "Follow sampled drops (proxied to mesh-npc)").streams::<policy::DroppedPacket>();
    api.post("/v1/policy/links", "Report installed rules (used by mesh-npc)")
        .body::<policy::InstalledRules>()
        .returns::<policy::PodsWait>();
    api.get("/v1/policy/labels", "List the labels exchanged between clusters").returns::<policy::SharedLabels>();
}
