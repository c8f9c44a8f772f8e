/** The panel of the selected node. */

import { element, nodeButton, span } from "./dom.js";
import { age, bytes, list, number, percent, roundTrip } from "./format.js";
import { nameOf, route, via } from "./model.js";

/** @import { Path } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Mesh, MeshNode } from "./model.js" */

/**
 * @param {Mesh} mesh
 * @param {MeshNode} node
 */
export function details(mesh, node) {
  const { peer, path, owner } = node;
  return [
    element("h2", {}, element("bdi", {}, node.name), span(`badge ${node.health}`, node.condition)),
    facts([
      ["Refused", peer.refused ?? ""],
      ["Cluster", peer.cluster],
      ["ID", peer.id.slice(0, 8)],
      ["Version", peer.version],
      peer.self ? ["Uptime", age(mesh.status.uptime_s)] : ["State", `${peer.state} for ${age(peer.age_s)}`],
      ["Overlay", peer.overlay.join("\n")],
      ["Underlay", list(peer.endpoints, 8, "\n")],
      ["Blocks", list(owner?.parts ?? [], 4, "\n")],
    ]),
    ...(peer.self ? local(mesh) : []),
    ...(path ? dataPath(mesh, path) : []),
    ...section("Control links", node.links.map(({ ends, rtt_us }) => {
      const id = ends[0] === node.id ? ends[1] : ends[0];
      const other = mesh.nodes.get(id);
      return [other ? nodeButton(other) : nameOf(mesh, id), span("muted", ` ${roundTrip(rtt_us)}`)];
    })),
  ];
}

/** @param {Mesh} mesh */
function local({ health, status }) {
  const steps = (health?.steps ?? []).map(({ what, good, found }) => [
    span(`mark ${good ? "good" : "bad"}`, what),
    element("p", { class: "muted" }, found),
  ]);
  const drops = Object.entries(status.drops).filter(([, total]) => total > 0);
  return [
    ...section("Datapath probe", steps),
    ...section("Drops since start", drops.map(([reason, total]) => [reason, span("muted", ` ${number(total)}`)])),
  ];
}

/**
 * @param {Mesh} mesh
 * @param {Path} path
 */
function dataPath(mesh, path) {
  const { text, tone } = route(mesh, path);
  const candidates = (path.ways ?? []).map((candidate) => [
    candidate.via.length > 0 ? via(mesh, candidate.via) : candidate.endpoint,
    span("muted", ` ${roundTrip(candidate.rtt_us) || "no answer"}`),
  ]);
  return [
    element("h3", {}, `Data path from ${mesh.status.peer.nickname}`),
    facts([
      ["Path", span(`mark ${tone}`, text)],
      ["Reason", path.reason],
      ["Endpoint", path.endpoint ?? ""],
      ["Encryption", path.encrypted ? (path.cipher ?? "") : "none"],
      ["RTT", roundTrip(path.rtt_us)],
      ["Loss", percent(path.loss)],
      ["MTU", path.up ? String(path.mtu) : ""],
      ["Traffic", `${bytes(path.sent_bytes)} sent\n${bytes(path.received_bytes)} received`],
    ]),
    ...section("Candidate paths", candidates),
  ];
}

/**
 * A definition list of the values that are not empty.
 * @param {[string, Child][]} entries
 */
function facts(entries) {
  const known = entries.filter(([, value]) => value !== "");
  return element("dl", {}, ...known.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]));
}

/**
 * A titled list, or nothing if it is empty.
 * @param {string} title
 * @param {Child[][]} items
 */
function section(title, items) {
  if (items.length === 0) return [];
  return [element("h3", {}, title), element("ul", {}, ...items.map((item) => element("li", {}, ...item)))];
}
