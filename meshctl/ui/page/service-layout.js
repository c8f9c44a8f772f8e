/** Places workloads in columns, so that connections run from left to right. */

/** A longer column wraps. */
const MAX_ROWS = 8;

export const SPACING = { x: 290, y: 110 };

/**
 * Each workload's column is the length of the longest chain of clients that leads to it. One without clients stands next to
 * its nearest server.
 * @param {string[]} ids sorted, so that the layout is repeatable
 * @param {{ source: string, target: string }[]} edges
 */
export function columns(ids, edges) {
  const clients = (/** @type {string} */ id) => edges.filter((edge) => edge.target === id).map((edge) => edge.source).sort();
  /** @type {Map<string, number>} */
  const depths = new Map();
  /** @type {(id: string) => number} */
  const depth = (id) => {
    if (!depths.has(id)) {
      // Ends a cycle.
      depths.set(id, -1);
      depths.set(id, Math.max(-1, ...clients(id).map(depth)) + 1);
    }
    return depths.get(id) ?? 0;
  };
  /** @type {string[][]} */
  const layers = [];
  ids.forEach(depth);
  for (const id of ids) {
    const servers = edges.filter((edge) => edge.source === id).map((edge) => depth(edge.target));
    (layers[clients(id).length > 0 ? depth(id) : Math.min(...servers) - 1] ??= []).push(id);
  }

  /** @type {Map<string, { x: number, y: number }>} */
  const points = new Map();
  let column = 0;
  for (const layer of layers.filter(Boolean)) {
    // Sorting by the clients' mean height avoids most crossings.
    const height = (/** @type {string} */ id) =>
      clients(id).reduce((sum, client, _, all) => sum + (points.get(client)?.y ?? 0) / all.length, 0);
    layer.sort((a, b) => Math.sign(clients(a).length) - Math.sign(clients(b).length) || height(a) - height(b));
    for (let start = 0; start < layer.length; start += MAX_ROWS, column++) {
      const members = layer.slice(start, start + MAX_ROWS);
      members.forEach((id, row) => points.set(id, { x: column * SPACING.x, y: (row - (members.length - 1) / 2) * SPACING.y }));
    }
  }
  return points;
}
