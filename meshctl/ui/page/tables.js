/** The tables of nodes, address blocks, pods, services and events. */

import { element, nodeButton, span } from "./dom.js";
import { bytes, list, number, percent, roundTrip, time } from "./format.js";
import { route } from "./model.js";

/** @import { Child } from "./dom.js" */
/** @import { Mesh } from "./model.js" */

/**
 * `cells` is called only for the rows that are shown. The filter searches `text`.
 * @typedef {{ id?: string, text: string[], cells: () => Child[] }} Row
 * @typedef {{ columns: string[], empty: string, rows: (mesh: Mesh) => Row[] }} Table
 */

/** More rows would make every refresh slow. The filter reaches the others. */
const MAX_ROWS = 200;

const HEALTH_ORDER = ["bad", "warn", "good", "gone"];

const BAD_EVENTS = /^(member_dead|path_down|ring_conflict|lease_lost|unhealthy|.*_refused)$/;
const WARNING_EVENTS = /^(member_suspect|link_down|dial_failed|not_ready|kernel_repaired|cluster_cut_off|missed)$/;

/** @type {Table} */
const nodes = {
  columns: ["Node", "Cluster", "State", "Path", "RTT", "Loss", "Overlay address", "Sent / received"],
  empty: "No nodes.",
  rows: (mesh) =>
    [...mesh.nodes.values()]
      .sort((a, b) => HEALTH_ORDER.indexOf(a.health) - HEALTH_ORDER.indexOf(b.health))
      .map((node) => {
        const { peer, path } = node;
        const up = path?.up ? path : undefined;
        const { text, tone } = path ? route(mesh, path) : { text: peer.self ? "this node" : "", tone: "self" };
        return {
          id: node.id,
          text: [node.name, node.id, peer.cluster, node.condition, text, peer.version, ...peer.overlay, ...peer.endpoints],
          cells: () => [
            nodeButton(node),
            peer.cluster,
            span(`badge ${node.health}`, node.condition),
            text && span(`mark ${tone}`, text),
            roundTrip(up?.rtt_us),
            percent(up?.loss),
            peer.overlay[0] ?? "",
            path ? `${bytes(path.sent_bytes)} / ${bytes(path.received_bytes)}` : "",
          ],
        };
      }),
};

/** @type {Table} */
const addresses = {
  columns: ["Owner", "State", "Share of the range", "IPv4 addresses", "Blocks"],
  empty: "No node owns an address block yet.",
  rows: (mesh) =>
    (mesh.ipam?.peers ?? []).map((owner) => ({
      id: owner.id,
      text: [owner.nickname, owner.id, owner.state, ...owner.parts],
      cells: () => {
        const node = mesh.nodes.get(owner.id);
        return [
          node ? nodeButton(node) : owner.nickname || owner.id.slice(0, 8),
          span(`badge ${owner.state === "alive" ? "good" : owner.state === "suspect" ? "warn" : "bad"}`, owner.state),
          span("", element("progress", { value: String(owner.share) }), percent(owner.share)),
          number(owner.owned),
          list(owner.parts, 6),
        ];
      },
    })),
};

/** @type {Table} */
const pods = {
  columns: ["Pod", "State", "Interface", "Addresses"],
  empty: "No pod on this node has an address.",
  rows: (mesh) =>
    (mesh.ipam?.leases ?? []).map((lease) => {
      const name = [lease.pod?.namespace, lease.pod?.name].filter(Boolean).join("/") || lease.sandbox.slice(0, 12);
      const [state, tone] = lease.lost_to
        ? ["quarantined", "bad"]
        : lease.address_only
          ? ["address only", "good"]
          : lease.routed
            ? ["routed", "good"]
            : ["not routed", "warn"];
      const link = lease.address_only ? "" : lease.host_interface;
      return {
        text: [name, state, link, ...lease.addresses],
        cells: () => [name, span(`badge ${tone}`, state), link, lease.addresses.join(", ")],
      };
    }),
};

/** @type {Table} */
const services = {
  columns: ["Service", "Endpoints", "Virtual IP", "Ports", "Clusters", "Nodes"],
  empty: "No service is exported. Export one with meshctl service export, or with a ServiceExport.",
  rows: (mesh) =>
    (mesh.services?.services ?? []).map((service) => {
      const name = `${service.name}.${service.namespace}`;
      const ports = service.ports.map(({ port, protocol }) => `${port}/${protocol}`);
      const hosts = [...new Set(service.endpoints.map((endpoint) => endpoint.node))];
      const conflicts = (service.conflicts ?? []).map((conflict) => `Conflict: ${conflict}`);
      return {
        text: [name, ...service.addresses, ...ports, ...service.clusters, ...hosts, ...conflicts],
        cells: () => [
          name,
          span(`badge ${hosts.length > 0 ? "good" : "warn"}`, `${number(service.endpoints.length)} ready`),
          service.headless ? "headless" : (service.addresses[0] ?? ""),
          list(ports, 4),
          list(service.clusters, 4),
          element("div", {}, list(hosts, 4), ...conflicts.map((text) => element("p", { class: "mark warn" }, text))),
        ],
      };
    }),
};

/** @type {Table} */
const events = {
  columns: ["Time", "Event", "Subject", "Reason"],
  empty: "No events.",
  rows: (mesh) =>
    [...(mesh.events?.events ?? [])].reverse().map(({ unix_s, kind, subject, reason }) => {
      const tone = BAD_EVENTS.test(kind) ? "bad" : WARNING_EVENTS.test(kind) ? "warn" : "gone";
      return { text: [kind, subject, reason], cells: () => [time(unix_s), span(`mark ${tone}`, kind), subject, reason] };
    }),
};

const TABLES = new Map(Object.entries({ nodes, addresses, pods, services, events }));

/**
 * The rows that contain every word of `filter`, and a caption that counts them.
 * @param {Mesh} mesh
 * @param {{ table: string, filter: string, selected: string }} view
 */
export function table(mesh, view) {
  const { columns, empty, rows } = TABLES.get(view.table) ?? nodes;
  const words = view.filter.toLowerCase().split(/\s+/);
  const all = rows(mesh);
  const matching = all.filter((row) => {
    const text = row.text.join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
  const shown = matching.slice(0, MAX_ROWS);
  const advice = shown.length < matching.length ? "; filter to see the others" : "";
  const caption = shown.length < all.length ? `${number(shown.length)} of ${number(all.length)}${advice}` : "";
  if (shown.length === 0) {
    return { caption, content: element("p", { class: "muted" }, all.length > 0 ? "Nothing matches the filter." : empty) };
  }
  const head = element("tr", {}, ...columns.map((name) => element("th", { scope: "col" }, name)));
  const body = shown.map(({ id, cells }) =>
    element("tr", { class: id === view.selected ? "selected" : "" }, ...cells().map((cell) => element("td", {}, cell))),
  );
  return { caption, content: element("table", {}, element("thead", {}, head), element("tbody", {}, ...body)) };
}
