/** The topology graph. Cytoscape.js draws it on a canvas, where labels are only ever text. */

import cytoscape from "../vendor/cytoscape.esm.min.mjs";
import { count, number, roundTrip } from "./format.js";
import { layout } from "./layout.js";
import { clusters, hasProblem, route } from "./model.js";

/** @import { Mesh, MeshNode } from "./model.js" */

/** @typedef {{ id: string, source: string, target: string, tone: string, label: string }} Edge */

/** Above this many nodes, edges would hide each other, so only the selected node's are drawn. */
export const MAX_DETAILED_NODES = 24;

/** Above this many edges, their round-trip times would overlap. */
const MAX_LABELLED_EDGES = 16;

/** Keeps a mesh of two nodes from filling the screen. */
const MAX_FIT_ZOOM = 1.15;

export class Graph {
  #cy;
  #container;
  /** The membership that the positions were computed for. */
  #members = "";
  /** Once the operator has panned or zoomed, updates keep the viewport. */
  #moved = false;
  #detailed = true;
  #rearrange = () => {};

  /**
   * @param {HTMLElement} container
   * @param {(id: string) => void} select
   */
  constructor(container, select) {
    this.#container = container;
    const cy = cytoscape({ container, autoungrabify: true, autounselectify: true, boxSelectionEnabled: false, maxZoom: 2.5, minZoom: 0.02 });
    this.#cy = cy;
    cy.on("tap", "node.peer", (event) => select(event.target.id()));
    cy.on("mouseover mouseout", "node.peer", (event) => {
      const isOver = event.type === "mouseover";
      container.title = isOver ? event.target.data("name") : "";
      container.style.cursor = isOver ? "pointer" : "";
    });
    cy.on("dragpan scrollzoom pinchzoom", () => (this.#moved = true));
    cy.on("zoom", () => this.#scale());
    cy.on("resize", () => this.#moved || this.fit());
    const restyle = () => cy.style(stylesheet(getComputedStyle(container)));
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", restyle);
    restyle();
  }

  fit() {
    const cy = this.#cy;
    this.#moved = false;
    this.#rearrange();
    // Cluster names are sized by the zoom level and change the bounding box in turn, so it takes a second pass.
    for (let pass = 0; pass < 2; pass++) cy.fit(undefined, 14);
    if (cy.zoom() > MAX_FIT_ZOOM) cy.zoom(MAX_FIT_ZOOM).center();
  }

  /**
   * @param {Mesh} mesh
   * @param {string} selected
   * @param {string} mode "paths" or "links"
   */
  update(mesh, selected, mode) {
    const grouped = clusters(mesh);
    const nodes = [...grouped.values()].flat();
    const detailed = (this.#detailed = nodes.length <= MAX_DETAILED_NODES);
    const drawn = new Set(nodes.map((node) => node.id));
    const sources = detailed ? nodes : nodes.filter((node) => node.id === selected);
    const edges = new Map(
      sources
        .flatMap((node) => (mode === "paths" ? pathEdges(mesh, node) : linkEdges(node, selected)))
        .filter((edge) => drawn.has(edge.source) && drawn.has(edge.target))
        .map((edge) => [edge.id, edge]),
    );
    const size = detailed ? "" : "dense";
    const definitions = [
      ...[...grouped].map(([name, members]) => ({
        data: { id: `cluster ${name}`, label: clusterLabel(name, members) },
        classes: "cluster",
      })),
      ...nodes.map((node) => ({
        data: { id: node.id, parent: `cluster ${node.peer.cluster}`, name: node.name, label: shorten(node.name, detailed ? 20 : 13) },
        classes: `peer ${node.tone} ${size} ${node.id === selected ? "selected" : ""}`,
      })),
      ...[...edges.values()].map(({ tone, label, ...ends }) => ({
        data: { ...ends, label: detailed && edges.size <= MAX_LABELLED_EDGES ? label : "" },
        classes: tone,
      })),
    ];
    const members = JSON.stringify(nodes.map((node) => [node.id, node.peer.cluster]));
    this.#cy.batch(() => this.#reconcile(definitions));
    this.#scale();
    if (members === this.#members) return;
    this.#members = members;
    this.#rearrange = () => {
      const aspect = this.#container.clientWidth / Math.max(this.#container.clientHeight, 1);
      const points = layout([...grouped.values()], detailed, aspect);
      this.#cy.nodes(".peer").positions((node) => points.get(node.id()) ?? node.position());
    };
    if (this.#moved) this.#rearrange();
    else this.fit();
  }

  /**
   * Changes only the elements that differ, because restyling a thousand nodes is slow.
   * @param {{ data: { id: string, label: string, name?: string, parent?: string }, classes: string }[]} definitions
   */
  #reconcile(definitions) {
    const cy = this.#cy;
    const wanted = new Map(definitions.map((definition) => [definition.data.id, definition]));
    const isObsolete = (/** @type {cytoscape.SingularElementArgument} */ element) =>
      !wanted.has(element.id()) || wanted.get(element.id())?.data.parent !== element.data("parent");
    cy.elements().filter(isObsolete).remove();
    const added = [];
    for (const { data, classes } of definitions) {
      const element = cy.getElementById(data.id);
      if (element.empty()) added.push({ data: { ...data, classes }, classes });
      else if (element.data("label") !== data.label || element.data("classes") !== classes) {
        element.data({ label: data.label, name: data.name, classes }).classes(classes);
      }
    }
    cy.add(added);
  }

  /** Keeps cluster names, and the few edges of a large mesh, legible at any zoom level. */
  #scale() {
    const factor = Math.max(1, 1 / this.#cy.zoom());
    this.#cy.nodes(".cluster").style({ "font-size": 12.5 * factor, "text-margin-y": -5 * factor, "border-width": factor });
    this.#cy.edges().style({ width: this.#detailed ? 1.6 : 1.6 * factor });
  }
}

/**
 * Keeps the end, where generated host names differ.
 * @type {(name: string, limit: number) => string}
 */
export const shorten = (name, limit) => (name.length > limit ? `${name.slice(0, 5)}…${name.slice(6 - limit)}` : name);

/**
 * @param {string} name
 * @param {MeshNode[]} members
 */
function clusterLabel(name, members) {
  const problems = members.filter(hasProblem).length;
  return `${shorten(name, 24)} · ${count(members.length, "node")}${problems ? `\n${number(problems)} with problems` : ""}`;
}

/**
 * The hops from the local node to `node`.
 * @param {Mesh} mesh
 * @param {MeshNode} node
 * @returns {Edge[]}
 */
function pathEdges(mesh, { id, path }) {
  if (!path) return [];
  const { tone } = route(mesh, path);
  if (tone === "idle") return [];
  let source = mesh.status.peer.id;
  return [...(path.up ? path.via : []), id].map((target) => {
    const label = path.up && path.via.length === 0 ? roundTrip(path.rtt_us) : "";
    const edge = { id: `${tone} ${source} ${target}`, source, target, tone, label };
    source = target;
    return edge;
  });
}

/**
 * @param {MeshNode} node
 * @param {string} selected
 * @returns {Edge[]}
 */
function linkEdges(node, selected) {
  return node.links.map(({ ends: [source, target], rtt_us }) => {
    const isSelected = source === selected || target === selected;
    const label = isSelected ? roundTrip(rtt_us) : "";
    return { id: `link ${source} ${target}`, source, target, tone: isSelected ? "link self" : "link faint", label };
  });
}

/**
 * @param {CSSStyleDeclaration} css
 * @returns {cytoscape.StylesheetJson}
 */
function stylesheet(css) {
  const colour = (/** @type {string} */ name) => css.getPropertyValue(`--${name}`).trim();
  const text = { label: "data(label)", "font-family": css.fontFamily, color: colour("text") };
  return [
    {
      selector: ".cluster",
      style: {
        ...text,
        shape: "round-rectangle",
        "background-color": colour("inset"),
        "border-color": colour("line"),
        "font-weight": 600,
        "text-wrap": "wrap",
        color: colour("muted"),
        "line-height": 1.2,
        padding: "24px",
        events: "no",
      },
    },
    {
      selector: ".peer",
      style: {
        ...text,
        width: 24,
        height: 24,
        "font-size": 13,
        "min-zoomed-font-size": 7,
        "text-valign": "bottom",
        "text-margin-y": 5,
        "text-background-color": colour("inset"),
        "text-background-opacity": 0.85,
        "text-background-padding": "1px",
      },
    },
    {
      selector: "edge",
      style: {
        ...text,
        "curve-style": "straight",
        "font-size": 11.5,
        color: colour("muted"),
        "text-background-color": colour("card"),
        "text-background-opacity": 1,
        "text-background-padding": "2px",
        "text-background-shape": "roundrectangle",
        events: "no",
      },
    },
    ...["self", "direct", "relay", "vxlan", "idle", "warn", "bad"].flatMap((tone) => [
      { selector: `node.${tone}`, style: { "background-color": colour(tone) } },
      { selector: `edge.${tone}`, style: { "line-color": colour(tone) } },
    ]),
    { selector: "edge.faint", style: { "line-color": colour("idle"), opacity: 0.4 } },
    { selector: "edge.relay", style: { "line-style": "dashed" } },
    // A straight edge between two peers could seem to pass through a third.
    { selector: "edge.relay, edge.link", style: { "curve-style": "unbundled-bezier", "control-point-distances": -55 } },
    { selector: "edge.direct, edge.vxlan", style: { "z-index": 1 } },
    { selector: "edge.bad", style: { "line-style": "dotted" } },
    { selector: "node.self", style: { shape: "round-rectangle", width: 28, height: 28, "font-weight": 600 } },
    { selector: "node.warn", style: { shape: "triangle", width: 28, height: 26 } },
    { selector: "node.bad", style: { shape: "diamond", width: 30, height: 30 } },
    { selector: ".dense", style: { width: 64, height: 64, "font-size": 16 } },
    { selector: ".dense.idle", style: { "background-opacity": 0.5 } },
    { selector: ".dense.warn, .dense.bad, .dense.self", style: { width: 88, height: 88 } },
    { selector: ".selected", style: { "underlay-color": colour("vxlan"), "underlay-opacity": 0.25, "underlay-padding": 7 } },
    { selector: ".dense.selected", style: { "underlay-opacity": 0.5, "underlay-padding": 22 } },
  ];
}
