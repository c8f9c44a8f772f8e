/** Joins the sections of a snapshot into one record per node, and classifies its health. */

/** @import { Link, Owner, Path, Peer, Snapshot } from "./api.js" */

/**
 * The CSS class, and the variable, of a node's colour.
 * @typedef {"self" | "direct" | "relay" | "vxlan" | "idle" | "warn" | "bad" | "gone"} Tone
 */

/**
 * @typedef {object} MeshNode
 * @property {string} id
 * @property {string} name
 * @property {Peer} peer
 * @property {Path | undefined} path The data path from the local node.
 * @property {Owner | undefined} owner
 * @property {Link[]} links
 * @property {string} condition
 * @property {"good" | "warn" | "bad" | "gone"} health
 * @property {Tone} tone
 */

/**
 * `nodes` is sorted by cluster and name.
 * @typedef {Snapshot["sections"] & { nodes: Map<string, MeshNode> }} Mesh
 */

/** A single lost probe does not mark a path. */
const LOSSY = 0.05;

const COLLATOR = new Intl.Collator("en", { numeric: true });

/**
 * @param {Snapshot["sections"]} sections
 * @returns {Mesh}
 */
export function join(sections) {
  const idle = new Set(sections.paths?.idle);
  const paths = new Map(sections.paths?.paths.map((path) => [path.peer, { ...path, idle: idle.has(path.peer) }]));
  const owners = new Map(sections.ipam?.peers.map((owner) => [owner.id, owner]));
  const peers = [...sections.peers.peers].sort(
    (a, b) => COLLATOR.compare(a.cluster, b.cluster) || COLLATOR.compare(a.nickname, b.nickname),
  );
  /** @type {Map<string, MeshNode>} */
  const nodes = new Map();
  for (const peer of peers) {
    const { id } = peer;
    const path = paths.get(id);
    const [condition, health] = classify(peer, path, sections);
    const tone = peer.self ? "self" : health === "good" ? (path?.up ? path.kind : "idle") : health;
    const name = peer.nickname || id.slice(0, 8);
    nodes.set(id, { id, name, peer, path, owner: owners.get(id), links: [], condition, health, tone });
  }
  for (const link of sections.links?.links ?? []) {
    for (const end of link.ends) nodes.get(end)?.links.push(link);
  }
  return { ...sections, nodes };
}

/**
 * @param {Peer} peer
 * @param {Path | undefined} path
 * @param {Snapshot["sections"]} sections
 * @returns {[string, MeshNode["health"]]}
 */
function classify(peer, path, { status }) {
  if (peer.self) return status.healthy ? ["healthy", "good"] : ["unhealthy", "bad"];
  if (peer.state === "removed") return ["removed", "gone"];
  if (peer.refused) return ["refused", "bad"];
  if (peer.state === "dead") return ["dead", "bad"];
  if (peer.state === "suspect") return ["suspect", "warn"];
  if (path && !path.up && !path.idle) return ["no path", "bad"];
  return path?.up && (path.loss ?? 0) >= LOSSY ? ["lossy", "warn"] : ["alive", "good"];
}

/** @type {(node: MeshNode) => boolean} */
export const hasProblem = (node) => node.health === "bad" || node.health === "warn";

/** @type {(mesh: Mesh, id: string) => string} */
export const nameOf = (mesh, id) => mesh.nodes.get(id)?.name ?? id.slice(0, 8);

/** @type {(mesh: Mesh, relays: string[]) => string} */
export const via = (mesh, relays) => `via ${relays.map((id) => nameOf(mesh, id)).join(", ")}`;

/**
 * @param {Mesh} mesh
 * @param {Path} path
 * @returns {{ text: string, tone: Tone }}
 */
export function route(mesh, path) {
  if (!path.up) return path.idle ? { text: "idle", tone: "idle" } : { text: "down", tone: "bad" };
  if (isNative(path)) return { text: "native", tone: path.kind };
  return { text: path.kind === "relay" ? `relay ${via(mesh, path.via)}` : path.kind, tone: path.kind };
}

/**
 * A native path has the kind `vxlan`, and no UDP port.
 * @param {Path} path
 */
export function isNative(path) {
  return path.kind === "vxlan" && Boolean(path.endpoint?.endsWith(":0"));
}

/**
 * The nodes of each cluster. Removed nodes are left out.
 * @param {Mesh} mesh
 */
export function clusters(mesh) {
  /** @type {Map<string, MeshNode[]>} */
  const grouped = new Map();
  for (const node of mesh.nodes.values()) {
    if (node.health === "gone") continue;
    const members = grouped.get(node.peer.cluster) ?? [];
    members.push(node);
    grouped.set(node.peer.cluster, members);
  }
  return grouped;
}
