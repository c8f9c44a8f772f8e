/**
 * Positions nodes. Unlike a force-directed layout, this takes linear time and depends only on the membership, so nodes
 * stay in place while paths change.
 */

/** @import { MeshNode } from "./model.js" */

/** @typedef {{ x: number, y: number }} Point */

/**
 * One cluster, with positions relative to its centre.
 * @typedef {{ points: Map<string, Point>, width: number, height: number, isLocal: boolean }} Block
 */

/** The space for a node and its name. */
const CELL = { width: 120, height: 72 };

/** The shapes that are tried for clusters, as width divided by height. */
const BLOCK_ASPECTS = [0.7, 1, 1.4, 2, 3];

/** Bounds the search in a mesh with hundreds of clusters. */
const MAX_COLUMNS = 32;

/**
 * Arranges the clusters in the grid that fills the viewport best, with the local cluster in the middle.
 * @param {MeshNode[][]} clusters
 * @param {boolean} detailed Whether to leave room for the edges to all nodes.
 * @param {number} aspect The viewport's width divided by its height.
 */
export function layout(clusters, detailed, aspect) {
  const total = clusters.reduce((sum, members) => sum + members.length, 0);
  // Cluster names keep their size on screen, so a larger mesh needs larger gaps.
  const gap = detailed ? { x: 220, y: 70 } : { x: 5 * Math.sqrt(total) + 100, y: 11 * Math.sqrt(total) + 60 };
  const grids = BLOCK_ASPECTS.flatMap((shape) => {
    const blocks = clusters.map((members) => block(members, detailed, clusters.length === 1, shape));
    return blocks.slice(0, MAX_COLUMNS).map((_, index) => arrange(blocks, index + 1, gap));
  });
  const extent = (/** @type {(typeof grids)[number]} */ one) => Math.max(one.width / aspect, one.height);
  return grids.sort((a, b) => extent(a) - extent(b))[0]?.points ?? new Map();
}

/**
 * @param {Block[]} blocks
 * @param {number} columns
 * @param {Point} gap
 */
function arrange(blocks, columns, gap) {
  const ordered = blocks.filter((one) => !one.isLocal);
  const middle = Math.floor((Math.ceil(blocks.length / columns) - 1) / 2) * columns + Math.floor((columns - 1) / 2);
  ordered.splice(middle, 0, ...blocks.filter((one) => one.isLocal));
  /** @type {Map<string, Point>} */
  const points = new Map();
  let [width, top] = [0, 0];
  for (let first = 0; first < ordered.length; first += columns) {
    const row = ordered.slice(first, first + columns);
    const rowHeight = Math.max(...row.map((one) => one.height));
    const rowWidth = row.reduce((sum, one) => sum + one.width + gap.x, -gap.x);
    let left = -rowWidth / 2;
    for (const one of row) {
      for (const [id, { x, y }] of one.points) points.set(id, { x: left + one.width / 2 + x, y: top + rowHeight / 2 + y });
      left += one.width + gap.x;
    }
    width = Math.max(width, rowWidth);
    top += rowHeight + gap.y;
  }
  return { points, width, height: top };
}

/**
 * @param {MeshNode[]} members
 * @param {boolean} detailed
 * @param {boolean} isOnly
 * @param {number} aspect
 * @returns {Block}
 */
function block(members, detailed, isOnly, aspect) {
  const local = members.find((node) => node.peer.self);
  const others = members.filter((node) => node !== local);
  const place = local && detailed ? ring(others.length, isOnly) : grid(members.length, detailed, aspect);
  const points = new Map((local ? [local, ...others] : others).map((node, index) => [node.id, place(index)]));
  const reach = (/** @type {"x" | "y"} */ axis) => 2 * Math.max(...[...points.values()].map((at) => Math.abs(at[axis])));
  return { points, width: reach("x") + CELL.width, height: reach("y") + CELL.height, isLocal: Boolean(local) };
}

/**
 * The local node, with index 0, and its peers around it.
 * @param {number} peers
 * @param {boolean} isOnly If not, a few peers go above and below, clear of the edges to other clusters.
 * @returns {(index: number) => Point}
 */
function ring(peers, isOnly) {
  const radius = Math.max(140, peers * 8);
  return (index) => {
    if (index === 0) return { x: 0, y: 0 };
    if (!isOnly && peers <= 6) {
      const above = Math.ceil(peers / 2);
      const [column, columns, y] = index <= above ? [index, above, -radius] : [index - above, peers - above, radius];
      return { x: (column - (columns + 1) / 2) * CELL.width, y };
    }
    const angle = (2 * Math.PI * (index - 1)) / peers;
    return { x: (isOnly ? 2.6 : 1.7) * radius * Math.cos(angle), y: radius * Math.sin(angle) };
  };
}

/**
 * @param {number} size
 * @param {boolean} detailed If so, columns are staggered so that edges pass between nodes.
 * @param {number} aspect
 * @returns {(index: number) => Point}
 */
function grid(size, detailed, aspect) {
  const height = detailed ? 1.3 * CELL.height : CELL.width;
  const columns = detailed ? Math.ceil(size / 5) : Math.min(size, Math.ceil(Math.sqrt(size * aspect)));
  const rows = Math.ceil(size / columns);
  return (index) => {
    const [column, row] = [index % columns, Math.floor(index / columns)];
    const stagger = detailed && columns > 1 ? (column % 2) / 2 - 0.25 : 0;
    return { x: (column - (columns - 1) / 2) * CELL.width, y: (row + stagger - (rows - 1) / 2) * height };
  };
}
