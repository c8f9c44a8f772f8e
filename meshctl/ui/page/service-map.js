/** The service map: workloads, and the connections between them by port. The server bounds its size. */

import cytoscape from "../vendor/cytoscape.esm.min.mjs";
import { element, span } from "./dom.js";
import { bytes, count, number } from "./format.js";
import { shorten } from "./graph.js";
import { SPACING, columns } from "./service-layout.js";

/** @import { MapEdge, ServiceMapData, Workload } from "./api.js" */

/** Above this many edges, only those of the selected workload are labelled. */
const MAX_LABELLED_EDGES = 24;

const MAX_NOTICES = 8;
const MAX_FIT_ZOOM = 1.15;

const TONES = { allowed: "good", no_reply: "warn", refused: "warn", dropped: "bad" };

/** @type {(workload: Workload) => string} */
const idOf = ({ kind, cluster, namespace, name }) => JSON.stringify([cluster, namespace, name, kind]);

/** @type {(workload: Workload) => string} */
const fullName = ({ cluster, namespace, name }) => [cluster, namespace, name].filter(Boolean).join("/");

/** @type {(edge: MapEdge) => string} */
const portOf = ({ port, protocol }) => (port === null ? protocol : `${port}/${protocol}`);

/** @type {(edge: MapEdge) => string} */
const outcomeOf = ({ outcome }) => outcome.replace("_", " ");

/** @type {(edge: MapEdge, id: string) => boolean} */
const touches = (edge, id) => idOf(edge.source) === id || idOf(edge.destination) === id;

export class ServiceMap {
  #cy;
  /** The workloads that the positions were computed for. */
  #members = "";
  /** Once the operator has panned or zoomed, updates keep the viewport. */
  #moved = false;

  /**
   * @param {HTMLElement} container
   * @param {(id: string) => void} select gets "" for the background
   */
  constructor(container, select) {
    const cy = cytoscape({ container, autounselectify: true, boxSelectionEnabled: false, maxZoom: 2.5, minZoom: 0.1 });
    this.#cy = cy;
    cy.on("tap", ({ target }) => select(target === cy ? "" : target.id()));
    cy.on("dragpan scrollzoom pinchzoom", () => (this.#moved = true));
    cy.on("resize", () => this.#moved || this.fit());
    const restyle = () => cy.style(stylesheet(getComputedStyle(container)));
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", restyle);
    restyle();
  }

  fit() {
    this.#moved = false;
    this.#cy.fit(undefined, 20);
    if (this.#cy.zoom() > MAX_FIT_ZOOM) this.#cy.zoom(MAX_FIT_ZOOM).center();
  }

  /**
   * @param {MapEdge[]} edges
   * @param {string} selected
   */
  update(edges, selected) {
    const cy = this.#cy;
    const workloads = new Map(edges.flatMap((edge) => [edge.source, edge.destination]).map((one) => [idOf(one), one]));
    const links = edges.map((edge) => {
      const [source, target] = [idOf(edge.source), idOf(edge.destination)];
      const isLabelled = edges.length <= MAX_LABELLED_EDGES || touches(edge, selected);
      const label = `${portOf(edge)} · ${edge.outcome === "allowed" ? bytes(edge.bytes) : outcomeOf(edge)}`;
      const width = 1.4 + Math.min(Math.log10(1 + edge.bytes / 1e4), 4) * 0.6;
      const isFaint = workloads.has(selected) && !touches(edge, selected);
      return {
        data: { id: `${source} ${target} ${portOf(edge)} ${edge.outcome}`, source, target, label: isLabelled ? label : "", width },
        classes: `${TONES[edge.outcome]} ${isFaint ? "faint" : ""}`,
      };
    });
    const nodes = [...workloads].map(([id, { kind, cluster, namespace, name }]) => {
      const place = [cluster, namespace].flatMap((part) => (part ? [shorten(part, 10)] : [])).join("/");
      return { data: { id, label: `${shorten(name, 19)}\n${place}`.trim() }, classes: `${kind} ${id === selected ? "selected" : ""}` };
    });
    const wanted = new Map([...nodes, ...links].map((definition) => [definition.data.id, definition]));
    cy.batch(() => {
      cy.elements().filter((present) => !wanted.has(present.id())).remove();
      for (const [id, definition] of wanted) {
        const present = cy.getElementById(id);
        if (present.empty()) cy.add(definition);
        else present.data(definition.data).classes(definition.classes);
      }
    });
    const ids = [...workloads.keys()].sort();
    const hasNewMembers = ids.join() !== this.#members;
    this.#members = ids.join();
    if (hasNewMembers) {
      const points = columns(ids, links.map((link) => link.data));
      cy.nodes().positions((node) => points.get(node.id()) ?? node.position());
    }
    this.#bendLongEdges();
    if (hasNewMembers && !this.#moved) this.fit();
  }

  /** A straight edge that skips a column could seem to end at a workload in that column. */
  #bendLongEdges() {
    this.#cy.edges().forEach((edge) => {
      if (Math.abs(edge.target().position("x") - edge.source().position("x")) < 1.5 * SPACING.x) return;
      const earlier = edge.codirectedEdges().filter((other) => other.id() < edge.id()).length;
      edge.data("bend", SPACING.y + 44 * earlier).addClass("long");
    });
  }
}

/**
 * The side panel: what is missing from the map, and its edges as text.
 * @param {ServiceMapData} map
 * @param {string} selected
 */
export function edgeList({ edges, nodes, nodes_read, notices }, selected) {
  const workload = edges.flatMap((edge) => [edge.source, edge.destination]).find((one) => idOf(one) === selected);
  const shown = workload ? edges.filter((edge) => touches(edge, selected)) : edges;
  const more = notices.length > MAX_NOTICES ? [`${number(notices.length - MAX_NOTICES)} more notices`] : [];
  const isolated = (/** @type {string} */ name) => element("bdi", {}, name);
  const item = (/** @type {MapEdge} */ edge) => {
    const policies = edge.policies.length > 0 ? ` by ${edge.policies.join(", ")}` : "";
    return element(
      "li",
      {},
      span("muted", bytes(edge.bytes)),
      span(`mark ${TONES[edge.outcome]}`, isolated(fullName(edge.source)), " → ", isolated(fullName(edge.destination))),
      element("p", { class: "muted" }, `${portOf(edge)}, ${count(edge.flows, "flow")}, ${outcomeOf(edge)}${policies}`),
    );
  };
  const coverage = span(`badge ${nodes_read === nodes ? "good" : "warn"}`, `${number(nodes_read)} of ${count(nodes, "node")}`);
  return [
    element("h2", {}, isolated(workload ? fullName(workload) : "Service map"), coverage),
    ...[...notices.slice(0, MAX_NOTICES), ...more].map((text) => element("p", { class: "mark warn" }, text)),
    element("h3", {}, "Connections"),
    shown.length > 0 ? element("ul", {}, ...shown.map(item)) : element("p", { class: "muted" }, "No pod has connected yet."),
  ];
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
      selector: "node",
      style: {
        ...text,
        shape: "round-rectangle",
        width: 140,
        height: 44,
        "background-color": colour("inset"),
        "border-color": colour("muted"),
        "border-width": 1,
        "font-size": 13,
        "text-valign": "center",
        "text-wrap": "wrap",
        "line-height": 1.25,
      },
    },
    { selector: "node.node", style: { shape: "rectangle", "border-width": 2 } },
    { selector: "node.address", style: { "border-style": "dashed", "background-color": colour("card") } },
    { selector: "node.selected", style: { "border-color": colour("vxlan"), "border-width": 2.5 } },
    {
      selector: "edge",
      style: {
        ...text,
        width: "data(width)",
        "curve-style": "bezier",
        "control-point-step-size": 44,
        "target-arrow-shape": "triangle",
        "font-size": 11.5,
        "text-rotation": "autorotate",
        "text-background-color": colour("card"),
        "text-background-opacity": 1,
        "text-background-padding": "2px",
        events: "no",
      },
    },
    { selector: "edge.long", style: { "curve-style": "unbundled-bezier", "control-point-distances": "data(bend)" } },
    { selector: "edge:loop", style: { "loop-direction": "0deg", "loop-sweep": "-50deg", "text-rotation": "none" } },
    ...["good", "warn", "bad"].map((tone) => ({
      selector: `edge.${tone}`,
      style: { "line-color": colour(tone), "target-arrow-color": colour(tone) },
    })),
    { selector: "edge.warn", style: { "line-style": "dotted" } },
    { selector: "edge.bad", style: { "line-style": "dashed", "target-arrow-shape": "tee" } },
    { selector: "edge.faint", style: { opacity: 0.15 } },
  ];
}
