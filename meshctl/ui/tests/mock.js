/** A mock of meshd's control API, with a simulated mesh of any size. */

import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

/** @import { Path, Peer, Snapshot } from "../page/api.js" */

/** @typedef {Required<Snapshot["sections"]>} Sections */

/**
 * Answers `/v1/flows/map` for a node ID, which is null for the local node.
 * @typedef {(node: string | null) => { edges: object[] } | { error: object }} Flows
 */

/** @type {(index: number) => string} */
export const peerId = (index) => (index + 1).toString(16).padStart(8, "0").repeat(4);

/**
 * A healthy mesh. Node 0 is local, every seventh path is relayed, and beyond 32 nodes most paths are idle.
 * @param {number} size
 * @param {string[]} clusters
 * @returns {Sections}
 */
export function simulate(size, clusters) {
  const indexes = Array.from({ length: size }, (_, index) => index);
  const subnet = (/** @type {number} */ index) => `10.${32 + (index >> 8)}.${index & 255}`;
  const endpoint = (/** @type {number} */ index) => `198.18.${index >> 8}.${index & 255}:6783`;
  /** @type {Peer[]} */
  const peers = indexes.map((index) => ({
    id: peerId(index),
    nickname: `node-${index}`,
    cluster: clusters[index % clusters.length] ?? "",
    self: index === 0,
    state: "alive",
    endpoints: [endpoint(index)],
    overlay: [`${subnet(index)}.1`],
    age_s: 5400,
    incarnation: 1,
    version: "0.1.0",
  }));
  /** @type {Path[]} */
  const paths = indexes.slice(1).map((index) => {
    const up = index < 32 || index % 11 < 3;
    const via = up && index % 7 === 0 ? [peerId(1)] : [];
    return {
      peer: peerId(index),
      kind: via.length > 0 ? "relay" : "direct",
      encrypted: true,
      up,
      endpoint: endpoint(index),
      via,
      mtu: 1420,
      rtt_us: up ? 300 + 900 * (index % 23) : null,
      loss: up ? 0 : null,
      cipher: up ? "aes-256-gcm" : null,
      reason: up ? "handshake completed" : "no traffic yet",
      sent_bytes: up ? index * 1e6 : 0,
      received_bytes: up ? index * 3e5 : 0,
      ways: [{ endpoint: endpoint(index), via, rtt_us: null }],
    };
  });
  const links = indexes.flatMap((index) =>
    [1, 17, 101, 333]
      .filter((step) => step < size)
      .map((step) => ({ ends: /** @type {[string, string]} */ ([peerId(index), peerId((index + step) % size)]), rtt_us: 800 })),
  );
  return {
    status: {
      healthy: true,
      reasons: [],
      uptime_s: 5400,
      peer: { id: peerId(0), nickname: "node-0" },
      cluster: clusters[0] ?? "",
      encryption: "required",
      ipam: { state: "ready", owned: 256, allocated: 64 },
      drops: {},
    },
    health: { steps: [{ what: "pod to node", good: true, found: "the node answers" }] },
    peers: { api: 1, peers },
    paths: { paths, idle: paths.filter((path) => !path.up).map((path) => path.peer) },
    links: { links },
    ipam: {
      peers: peers.map(({ id, nickname, state }, index) => ({ id, nickname, state, owned: 256, share: 1 / size, parts: [`${subnet(index)}.0/24`] })),
      leases: [{ sandbox: "1".repeat(64), pod: { namespace: "shop", name: "web" }, host_interface: "mw1", addresses: ["10.32.0.2"], routed: true }],
    },
    services: {
      services: [{ namespace: "shop", name: "db", headless: false, addresses: ["10.47.0.9"], ports: [{ protocol: "tcp", port: 5432 }], clusters, endpoints: [{ node: "node-1" }] }],
    },
    events: {
      events: peers.map(({ nickname }, index) => ({ unix_s: 1.7e9 + index, kind: "member_alive", subject: nickname, reason: "discovered" })),
    },
  };
}

/**
 * Serves `sections` on a Unix socket. Later changes to the object are served too.
 * @param {string} socket
 * @param {Sections} sections
 * @param {Flows} [flows]
 */
export async function serve(socket, sections, flows) {
  const server = createServer(async (request, response) => {
    if (flows && request.url === "/v1/flows/map") {
      const answer = flows(/** @type {{ node: string | null }} */ (await json(request)).node);
      response.statusCode = "error" in answer ? 403 : 200;
      return void response.end(JSON.stringify(answer));
    }
    const section = Object.entries(sections).find(([name]) => request.url === `/v1/${name}`);
    response.statusCode = section ? 200 : 404;
    response.end(JSON.stringify(section?.[1] ?? {}));
  });
  await once(server.listen(socket), "listening");
  return server;
}
