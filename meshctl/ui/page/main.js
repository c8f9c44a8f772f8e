/** Polls the server, holds the state of the controls and renders the page. */

import { details } from "./details.js";
import { element, find, patch, span } from "./dom.js";
import { time } from "./format.js";
import { Graph, MAX_DETAILED_NODES } from "./graph.js";
import { clusters, join } from "./model.js";
import { ServiceMap, edgeList } from "./service-map.js";
import { identity, tiles } from "./summary.js";
import { table } from "./tables.js";

/** @import { ServiceMapData, Snapshot } from "./api.js" */
/** @import { Mesh } from "./model.js" */

/** A snapshot of 1,000 nodes has megabytes, so large meshes are polled less often. */
const POLL_MS = { small: 2000, large: 5000 };
const LARGE_MESH = 200;

/** A server that has hung must not look live. */
const REQUEST_TIMEOUT_MS = 30_000;

const view = { selected: "", workload: "", edges: "paths", table: "nodes", filter: "" };

/** @type {Mesh | undefined} */
let mesh;
/** @type {Graph | undefined} */
let graph;
/** @type {ServiceMap | undefined} */
let serviceMap;
/**
 * The service map's data, or why there is none.
 * @type {ServiceMapData | string}
 */
let flows = "";
let isReadingFlows = false;
let updated = "";

/** Browsers never send the fragment. Session storage survives a reload and, unlike a cookie, is private to the port. */
function storeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token === null) return;
  sessionStorage.setItem("token", token);
  history.replaceState(null, "", "/");
}

/** @param {string} path */
async function fetchData(path) {
  const headers = { Authorization: `Bearer ${sessionStorage.getItem("token")}` };
  const response = await fetch(path, { headers, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) }).catch(() => {
    throw new Error("cannot reach meshctl ui; start it again and open the address that it prints");
  });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

/** @type {(tone: string, message: string) => HTMLElement} */
const alert = (tone, message) => element("p", { class: tone }, message);

async function refresh() {
  const main = find("main");
  try {
    /** @type {Snapshot} */
    const { sections, errors } = await fetchData("/snapshot");
    const { reasons, peer } = sections.status;
    mesh = join(sections);
    document.title = `${peer.nickname} · Meshwork`;
    patch(find("#alerts"), [...reasons.map((text) => alert("bad", text)), ...errors.map((text) => alert("warn", text))]);
    patch(find("#identity"), identity(mesh));
    patch(find("#tiles"), tiles(mesh));
    main.hidden = false;
    main.classList.remove("stale");
    render();
    updated = time(Date.now() / 1000);
    patch(find("#freshness"), [span("mark good", `Live · ${updated}`)]);
  } catch (error) {
    main.classList.add("stale");
    find("#identity").querySelector(".badge")?.remove();
    patch(find("#alerts"), [alert("bad", error instanceof Error ? error.message : String(error))]);
    patch(find("#freshness"), [span("mark bad", updated ? `Stale · last updated ${updated}` : "No data")]);
  }
}

/** Each request keeps the nodes collecting, so none is made unless the map is visible. */
async function refreshFlows() {
  if (view.edges !== "flows" || document.hidden || isReadingFlows) return;
  isReadingFlows = true;
  flows = await fetchData("/service-map").catch((error) => `Cannot show flows: ${error.message}`);
  isReadingFlows = false;
  render();
}

async function poll() {
  // Not awaited, because a slow node must not delay the rest of the page.
  refreshFlows();
  if (!document.hidden) await refresh();
  setTimeout(poll, (mesh?.nodes.size ?? 0) > LARGE_MESH ? POLL_MS.large : POLL_MS.small);
}

function render() {
  const node = mesh?.nodes.get(view.selected) ?? mesh?.nodes.get(mesh.status.peer.id);
  if (!mesh || !node) return;
  view.selected = node.id;
  find("#topology").classList.toggle("flows", view.edges === "flows");
  patch(find("#hint"), [hint(mesh)]);
  renderTable();
  if (view.edges === "flows") return renderServiceMap();
  patch(find("#details"), details(mesh, node));
  graph ??= new Graph(find("#graph"), select);
  graph.update(mesh, view.selected, view.edges);
}

function renderServiceMap() {
  serviceMap ??= new ServiceMap(find("#service-map"), (id) => {
    view.workload = id;
    render();
  });
  serviceMap.update(typeof flows === "string" ? [] : flows.edges, view.workload);
  patch(find("#details"), typeof flows === "string" ? [element("p", {}, flows)] : edgeList(flows, view.workload));
}

function renderTable() {
  if (!mesh) return;
  const { caption, content } = table(mesh, view);
  patch(find("#count"), [caption]);
  patch(find("#table"), [content]);
}

/** @param {Mesh} shown */
function hint(shown) {
  if (view.edges === "flows") return "Nodes collect flows while this view is open";
  const isDetailed = [...clusters(shown).values()].flat().length <= MAX_DETAILED_NODES;
  if (view.edges === "links") return isDetailed ? "Gossip links between all nodes" : "Gossip links of the selected node";
  return isDetailed ? "Paths that this node sends on" : "Select a node to draw its path; zoom in for names";
}

/** @param {string} id */
function select(id) {
  view.selected = id;
  find("#details").scrollTo(0, 0);
  // The service map has the side panel, so a node's details need another view.
  if (view.edges === "flows") find('[data-edges="paths"]').click();
  else render();
}

document.addEventListener("click", ({ target }) => {
  const button = target instanceof Element ? target.closest("button") : null;
  if (button?.dataset.peer) return select(button.dataset.peer);
  for (const key of /** @type {const} */ (["edges", "table"])) {
    const value = button?.dataset[key];
    if (!value) continue;
    view[key] = value;
    for (const other of document.querySelectorAll(`[data-${key}]`)) other.setAttribute("aria-pressed", String(other === button));
    if (key === "table") find("#table").scrollTo(0, 0);
    if (value === "flows") {
      flows = "Reading flows…";
      refreshFlows();
    }
    render();
  }
});
find("#fit").addEventListener("click", () => (view.edges === "flows" ? serviceMap : graph)?.fit());
find("#filter").addEventListener("input", ({ target }) => {
  if (target instanceof HTMLInputElement) view.filter = target.value;
  renderTable();
});
// Opening a new token's address in the same tab changes only the fragment.
addEventListener("hashchange", storeToken);

storeToken();
poll();
