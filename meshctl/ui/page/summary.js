/** The header and the row of totals. */

import { element, span } from "./dom.js";
import { count, number, percent } from "./format.js";
import { clusters, isNative } from "./model.js";

/** @import { Mesh } from "./model.js" */

/** @param {Mesh} mesh */
export function identity({ status }) {
  return [
    span("muted", "seen from"),
    element("strong", {}, status.peer.nickname),
    span("muted", `cluster ${status.cluster}`),
    status.healthy ? span("badge good", "healthy") : span("badge bad", "unhealthy"),
  ];
}

/** @param {Mesh} mesh */
export function tiles(mesh) {
  const grouped = clusters(mesh);
  const nodes = [...grouped.values()].flat();
  const alive = nodes.filter(({ peer }) => peer.state === "alive" && !peer.refused).length;
  const all = nodes.flatMap(({ path }) => path ?? []);
  const paths = all.filter((path) => !path.idle);
  const up = paths.filter((path) => path.up);
  const kinds = [["direct", "direct"], ["relay", "relayed"], ["vxlan", "VXLAN"], ["native", "native"]].flatMap(([kind, word]) => {
    const total = up.filter((path) => (isNative(path) ? "native" : path.kind) === kind).length;
    return total ? `${number(total)} ${word}` : [];
  });
  if (paths.length < all.length) kinds.push(`${number(all.length - paths.length)} idle`);
  const encrypted = up.filter((path) => path.encrypted).length;
  const { allocated, owned, state } = mesh.status.ipam;
  const usage = state === "ready" ? `${percent(owned ? allocated / owned : 0)} of this node's IPv4 blocks` : `IPAM: ${state}`;
  const services = mesh.services?.services ?? [];
  const served = services.filter((service) => service.endpoints.length > 0).length;
  return [
    tile("Nodes alive", alive, nodes.length, `in ${count(grouped.size, "cluster")}`, alive < nodes.length),
    tile("Active paths up", up.length, paths.length, kinds.join(" · ") || "none", up.length < paths.length),
    tile("Paths encrypted", encrypted, up.length, `encryption: ${mesh.status.encryption}`, false),
    tile("Addresses leased", allocated, owned, usage, state !== "ready"),
    tile("Exported services", served, services.length, "with ready endpoints", served < services.length),
  ];
}

/**
 * @param {string} title
 * @param {number} part
 * @param {number} total
 * @param {string} note
 * @param {boolean} warns
 */
function tile(title, part, total, note, warns) {
  return element(
    "div",
    { class: "card" },
    element("h2", {}, title),
    element("p", {}, element("strong", { class: warns ? "warn" : "" }, number(part)), span("muted", ` of ${number(total)}`)),
    element("p", { class: "muted" }, note),
  );
}
