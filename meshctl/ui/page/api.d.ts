// The fields of the control API that the page reads. docs/reference/openapi.json describes them.

export interface Snapshot {
  sections: {
    status: Status;
    peers: { api: number; peers: Peer[] };
    health?: { steps: { what: string; good: boolean; found: string }[] };
    links?: { links: Link[] };
    paths?: { paths: Path[]; idle?: string[] };
    ipam?: { peers: Owner[]; leases: Lease[] };
    services?: { services: Service[] };
    events?: { events: MeshEvent[] };
  };
  errors: string[];
}

export interface Status {
  healthy: boolean;
  reasons: string[];
  uptime_s: number;
  peer: { id: string; nickname: string };
  cluster: string;
  encryption: string;
  ipam: { state: string; owned: number; allocated: number };
  drops: Record<string, number>;
}

export interface Peer {
  id: string;
  nickname: string;
  cluster: string;
  self: boolean;
  state: string;
  endpoints: string[];
  overlay: string[];
  age_s: number;
  incarnation: number;
  version: string;
  refused?: string;
}

export interface Link {
  ends: [string, string];
  rtt_us: number | null;
}

export interface Path {
  peer: string;
  kind: "direct" | "relay" | "vxlan";
  encrypted: boolean;
  up: boolean;
  /** Added by the page: there is no session, because there is no traffic. */
  idle?: boolean;
  endpoint: string | null;
  via: string[];
  mtu: number;
  rtt_us: number | null;
  loss: number | null;
  cipher: string | null;
  reason: string;
  sent_bytes: number;
  received_bytes: number;
  ways?: { endpoint: string; via: string[]; rtt_us: number | null }[];
}

export interface Owner {
  id: string;
  nickname: string;
  owned: number;
  share: number;
  state: string;
  parts: string[];
}

export interface Lease {
  sandbox: string;
  pod?: { namespace: string; name: string };
  host_interface: string;
  addresses: string[];
  routed: boolean;
  address_only?: boolean;
  lost_to?: { nickname: string } | null;
}

export interface Service {
  namespace: string;
  name: string;
  headless: boolean;
  addresses: string[];
  ports: { protocol: string; port: number }[];
  clusters: string[];
  endpoints: { node: string }[];
  conflicts?: string[];
}

export interface MeshEvent {
  unix_s: number;
  kind: string;
  subject: string;
  reason: string;
}

/** `/service-map`, which meshctl combines from each node's `/v1/flows/map`. */
export interface ServiceMapData {
  edges: MapEdge[];
  nodes: number;
  nodes_read: number;
  notices: string[];
}

export interface MapEdge {
  source: Workload;
  destination: Workload;
  protocol: string;
  port: number | null;
  outcome: "allowed" | "no_reply" | "refused" | "dropped";
  flows: number;
  bytes: number;
  policies: string[];
}

export interface Workload {
  kind: "pods" | "node" | "address";
  cluster?: string;
  namespace?: string;
  name: string;
}
