# All values are optional. Unset daemon settings use the defaults in `meshd --help`.

image:
  repository: ghcr.io/meshwork/meshwork
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent

cni:
  # false keeps the cluster's own CNI and policy, and only connects its pods to the mesh; see docs/install/add-on.md.
  enabled: true
  # Where the container runtime looks for CNI plugins and configuration; see docs/install/distributions.md.
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d

# To join an existing mesh, set this to the output of `kubectl meshwork token create` in a member cluster, preferably with
# `--set-file join=FILE`. An invitation works too.
join: ""

# Give each node a certificate, so that a stolen worker cannot administer the mesh; see docs/guides/locked-clusters.md.
trust:
  enabled: false
  # Only report what certificates would refuse. Otherwise they are enforced as soon as that cuts off no node.
  audit: false
  # Nodes with this label, whatever its value, run the issuer and administer the mesh. It must be under node-role.kubernetes.io
  # or node-restriction.kubernetes.io, which kubelets cannot set.
  nodeLabel: node-role.kubernetes.io/control-plane

# Create ServiceImports and EndpointSlices for exported Services (requires the Multi-Cluster Services API). DNS works without
# them. Without trust.enabled, this lets every node modify EndpointSlices, and therefore redirect any Service in the cluster.
imports: false

# Environment variables for meshd on every node. A change rolls the pods. For example:
#   MESHD_IPAM_RANGE: 10.48.0.0/12
#   MESHD_ENCRYPTION: trusted
#   MESHD_TRUSTED_SUBNET: 192.0.2.0/24
#   MESHD_CLUSTER_RANGE: b=10.64.0.0/12,b=fd4d:6573:6878::/48
#   MESHD_REMOTE_DIAGNOSTICS: "off"
settings: {}

# Log format of all containers: text (the default) or json.
logFormat: ""

# What a rebooted node does if its IPAM witnesses are unreachable: available (the default) starts pods after 10 s, and strict
# waits, which also prevents duplicate addresses after a disk rollback or the return of a removed node.
ipamRecovery: ""

# Also encrypt pod-to-node and node-to-node traffic, except SSH, HTTPS (443, 8443) and the control plane's ports. If kubelets
# reach the API server through a load balancer on a node, add its port to settings.MESHD_NODE_ENCRYPTION_EXEMPT.
nodeEncryption: false

# Route pod traffic without encapsulation or encryption where the network delivers pod addresses; see
# docs/guides/native-routing.md. It needs settings.MESHD_ENCRYPTION: trusted or "off".
nativeRouting: false

# Networks that every node of this cluster makes reachable from the mesh, such as [10.1.0.0/16]; see
# docs/guides/subnet-routes.md. With routeKeepSource they see pod addresses, and need a route back.
advertiseRoutes: []
routeKeepSource: false
# Advertisers with the same site name back each other up. By default these are the nodes of this cluster.
routeSite: ""

# Ranges that this cluster reaches only through members that advertise them: CIDR, CIDR@NODE or CIDR@cluster:NAME.
acceptRoutes: []

# Announce pod prefixes and Service addresses to routers; see docs/guides/bgp.md. BGP is off without peers.
bgp:
  # Each has an address and an as, and optionally localAs, nodes (subnets or node names), passwordKey, multihop, communities,
  # source, nextHops and port. For example:
  #   - { address: 10.1.0.1, as: 64601, localAs: 64701, nodes: [10.1.0.0/24], passwordKey: rack1 }
  peers: []
  # The nodes' AS number, for peers without localAs. Quote asdot notation.
  as: ""
  # Required consent: these CIDRs outside the mesh may reach the announced addresses, unencrypted.
  allowUnencrypted: []
  # These may reach only external IPs and LoadBalancer addresses.
  allowUnencryptedServices: []
  communities: []
  # A Secret in this namespace with the TCP MD5 passwords, under the peers' passwordKey.
  passwordSecret: ""
  # Announce the Service addresses of each kind that lie in these ranges.
  clusterIPs: []
  externalIPs: []
  loadBalancerIPs: []
  # Announce only Service addresses.
  noPods: false
  # In seconds; 30 and 120 by default. A restartTime of 0 disables graceful restart.
  holdTime: ""
  restartTime: ""

# For networks that block UDP; see docs/guides/tcp-fallback.md.
tcpFallback:
  # Accept members on this TCP port of every node, such as 443. 0 disables the listener.
  port: 0
  # A Secret in this namespace whose key `url` holds the HTTP proxy: http://USER:PASSWORD@HOST:PORT. It also applies to `join`.
  proxySecret: ""

# Implement Services in place of kube-proxy; see docs/guides/service-proxy.md.
serviceProxy:
  enabled: false
  # Required with `enabled`: where nodes reach the API server without the `kubernetes` Service, as HOST:PORT or as the URL
  # that `kubectl cluster-info` prints.
  apiServer: ""
  # Serve node ports on the host's addresses in these CIDRs, instead of on the addresses of the Node object.
  nodePortAddresses: []
  # The port of /healthz for load balancers. 0 disables it.
  healthPort: 10256

# Route each node's pod addresses in AWS VPC route tables, for native routing; see docs/guides/aws-vpc.md.
aws:
  # IDs of the route tables of the nodes' subnets. Setting them adds the mesh-aws container.
  routeTables: []
  # If only some nodes are in that VPC, its CIDRs. mesh-aws stays idle on the other nodes.
  nodeSubnets: []
  # Add no route to a table that has this many of the same IP family. 0 fills it up to its quota.
  maxRoutes: 0
  # Remove the routes. Roll this out before clearing routeTables or uninstalling.
  withdraw: false
  # A Secret in this namespace with variables such as AWS_ACCESS_KEY_ID. The default is the instance's IAM role.
  credentialsSecret: ""
  # More variables for mesh-aws, such as MESH_AWS_INTERVAL or AWS_REGION.
  settings: {}

# Run meshd privileged, for runtimes that deny access to a mounted TUN device: runc 1.2.0 to 1.2.3, crun before 1.20.
privileged: false

# Give the policy and aws containers sockets with only their routes. Set it to false for an image that lacks those sockets;
# the containers can then read the mesh secret.
restrictedSockets: true

# Limit what nodes may write to the API server, on Kubernetes 1.30 and later. false also ends the warning that the policy is missing.
admissionPolicy: true

policy:
  # Enforce network policies.
  enabled: true
  # restricted applies egress policy to a pod's own node too, and open exempts it. Empty means restricted, or open if an earlier
  # release installed the cluster.
  nodeEgress: ""

metrics:
  # Serve Prometheus metrics on the node's address instead of only on loopback.
  exposed: false
  # The TCP ports of meshd and mesh-npc for metrics and health checks. Weave Net occupies the defaults.
  daemonPort: 6782
  policyPort: 6781
  # Create a PodMonitor and alerting rules. Both require the Prometheus Operator.
  podMonitor: false
  alerts: false
  # Create a dashboard ConfigMap for the Grafana sidecar.
  dashboard: false

# Requests are sized for 10,000 Services in DNS. There are no memory limits, because exceeding one would kill the daemon.
resources:
  daemon: { requests: { cpu: 250m, memory: 64Mi } }
  cluster: { requests: { cpu: 10m, memory: 16Mi } }
  aws: { requests: { cpu: 10m, memory: 16Mi } }
  policy: { requests: { cpu: 10m, memory: 32Mi } }
