//! The kinds of fault. A released code keeps its name and meaning.

/// A kind of fault, which has an entry in `docs/reference/faults.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Code {
    /// The spelling in JSON and metrics.
    pub name: &'static str,
    /// The advice for a fault that has none of its own.
    pub(super) remedy: &'static str,
}

macro_rules! codes {
    ($($constant:ident = $name:literal, $remedy:literal;)*) => {
        $(
            #[doc = concat!("`", $name, "`")]
            pub const $constant: Code = Code { name: $name, remedy: $remedy };
        )*

        /// All codes in the order of reporting, which puts likely causes before their consequences.
        pub const ALL: &[Code] = &[$($constant),*];
    };
}

codes! {
    PORT_BLOCKED = "port_blocked", "accept the mesh's UDP port in the host firewall";
    NOT_CERTIFIED = "not_certified", "correct the setting, or have an administrator run `meshctl trust certify`";
    NO_LINK = "no_link", "check that a peer runs and that its UDP port is reachable";
    TCP_FALLBACK_FAILED = "tcp_fallback_failed", "check the TCP listener, and any proxy on the way to it";
    HUB_FULL = "hub_full", "add another publicly reachable member";
    DISK_UNWRITABLE = "disk_unwritable", "free some space, or repair the disk";
    STATE_SUPERSEDED = "state_superseded", "start a restored node again after it exits, or reset a clone";
    IPAM_WAITING = "ipam_waiting", "see `meshctl ipam`; start the peers that it waits for, or remove dead ones";
    IPAM_CONFLICT = "ipam_conflict", "see `meshctl ipam` for the nodes that disagree";
    DRAINED = "drained", "run `meshctl node drain --cancel` to use it again";
    NO_OVERLAY_ADDRESS = "no_overlay_address", "resolve this node's other faults";
    KERNEL_NOT_CONFIGURED = "kernel_not_configured", "if this lasts, read the log of meshd and dmesg";
    PROBE_FAILED = "probe_failed", "check the host's firewall and routing rules";
    FORWARDING_BLOCKED = "forwarding_blocked", "accept pod traffic in the host's forward chains";
    POLICY_CONTROLLER_DOWN = "policy_controller_down", "start or restart mesh-npc";
    POLICY_NOT_ENFORCED = "policy_not_enforced", "see `meshctl policy list` and the log of mesh-npc";
    BGP_SESSION_DOWN = "bgp_session_down", "compare `meshctl route bgp` with the router's configuration";
    KUBERNETES_SYNC_FAILED = "kubernetes_sync_failed", "check the API server's address, the credentials and RBAC";
    SERVICES_NOT_LISTED = "services_not_listed", "wait for the API server";
    SERVICES_NOT_APPLIED = "services_not_applied", "read the log of meshd and dmesg";
    NODE_PORTS_UNAVAILABLE = "node_ports_unavailable", "correct --nickname or --node-port-address";
    KUBE_PROXY_PRESENT = "kube_proxy_present", "remove kube-proxy and its rules";
    HEALTH_PORT_UNAVAILABLE = "health_port_unavailable", "stop the program that has the port";
    BGP_ROUTES_WITHHELD = "bgp_routes_withheld", "see `meshctl route bgp`";
    UNENCRYPTED_TRAFFIC = "unencrypted_traffic", "stop meshd and check the routes";
    POD_QUARANTINED = "pod_quarantined", "restart the pod";
    RANGE_MISMATCH = "range_mismatch", "start every node with the same --ipam-range";
    HOST_NETWORK_OVERLAP = "host_network_overlap", "move the pod range or the host's network";
    DNS_NOT_LISTENING = "dns_not_listening", "stop the program that has the address, or change --dns-listen";
    DNS_UPSTREAM_FAILED = "dns_upstream_failed", "check --dns-upstream and the host's resolver configuration";
    SETTINGS_OUTDATED = "settings_outdated", "restart this node's meshwork pod";
    RESTART_PENDING = "restart_pending", "wait for the rollout";
    ANNOTATIONS_UNWRITABLE = "annotations_unwritable", "check the host's runtime directory";
    OBJECT_NOT_RESTORED = "object_not_restored", "read the log of mesh-cluster";
    NODE_LABEL_UNWRITABLE = "node_label_unwritable", "allow mesh-cluster to patch its Node";
    CNI_MISCONFIGURED = "cni_misconfigured", "check the node's CNI directories";
    STORED_SECRET_MISMATCH = "stored_secret_mismatch", "compare the Secret with `meshctl secret status`";
    SIDECAR_FAULT = "sidecar_fault", "read the log of mesh-cluster";
    VPC_ROUTES_FAILED = "vpc_routes_failed", "read the log of mesh-aws";
    DOCKER_DRIVER_DOWN = "docker_driver_down", "start mesh-docker.service, and read its log";
    DOCKER_NETWORK_FAILED = "docker_network_failed", "read the log of mesh-docker";
    EXTERNAL_PODS_FAILED = "external_pods_failed", "read the log of mesh-cluster, and check the other CNI's routes";
    CONNECTION_NOT_APPLIED = "connection_not_applied", "disconnect the clusters and connect them again";
    CLUSTER_UNREACHABLE = "cluster_unreachable", "check UDP between the clusters, or run `meshctl cluster disconnect`";
    RANGE_REFUSED = "range_refused", "correct --ipam-range";
    RANGE_OVERLAP = "range_overlap", "change one of the ranges";
    PEER_INCOMPATIBLE = "peer_incompatible", "install the same version on both nodes";
    RANGE_NOT_ROUTED = "range_not_routed", "add the range with --other-range";
    CLUSTER_REVOKED = "cluster_revoked", "run `meshctl cluster admit` in another cluster";
    NODE_REVOKED = "node_revoked", "delete the state directory and use a new join token";
    CLUSTER_NAME_IN_USE = "cluster_name_in_use", "change MESHD_CLUSTER in one of the clusters";
    PEER_REFUSED = "peer_refused", "correct that peer's cluster, secret or range";
    NO_COMMON_SECRET = "no_common_secret", "correct --cluster-secret";
    ISOLATED = "isolated", "check this host's uplink and firewall";
    UNKNOWN_VARIABLE = "unknown_variable", "`meshd --help` lists the settings";
    RESERVED_INTERFACE_NAME = "reserved_interface_name", "rename the interface";
    MTU_TOO_LARGE = "mtu_too_large", "lower --mtu";
    GOSSIP_QUOTA_FULL = "gossip_quota_full", "run fewer pods on this node";
    GOSSIP_STALLED = "gossip_stalled", "check the control links with `meshctl peer connections`, and that peer's load";
    NO_PATH = "no_path", "check UDP in both directions, and --relay-limit";
    PEER_UNREACHABLE = "peer_unreachable", "restore those nodes or the network to them, or run `meshctl peer remove` for any that is gone";
    NODE_ENCRYPTION_INCOMPLETE = "node_encryption_incomplete", "give every node --node-encryption and a unique address";
    NATIVE_ROUTING_FAILED = "native_routing_failed", "load the kernel module nfnetlink_log and restart meshd";
    POOL_CONFLICT = "pool_conflict", "remove one of the conflicting pools";
    POOL_CROWDED = "pool_crowded", "move some of the pool's pods to other nodes";
    POD_NOT_ISOLATED = "pod_not_isolated", "detach the pod and attach it again";
    ADVERTISED_ROUTE_DOWN = "advertised_route_down", "restore the link or route";
    ACCEPTED_ROUTE_DOWN = "accepted_route_down", "restore the advertiser, or add another";
    ROUTE_AMBIGUOUS = "route_ambiguous", "choose an advertiser with --accept-route CIDR@NODE";
    ROUTE_OVERLAP = "route_overlap", "narrow --accept-route or --advertise-route";
    TOO_MANY_ROUTES = "too_many_routes", "advertise or accept fewer routes";
    FLOATING_ADDRESS_FAILED = "floating_address_failed", "see `meshctl ipam floating`";
}
