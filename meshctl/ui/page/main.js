/** Polls the server, holds the state of the controls and renders the page. */

import { details } from "./details.js";
import { element, find, patch, span } from "./dom.js";
import { time } from "./format.js";
import { Graph, MAX_DETAILED_NODES } from "./graph.js";
import { clusters, join } from "./model.js";
import { identity, tiles } from "./summary.js";
import { table } from "./tables.js";

/** @import { Snapshot } from "./api.js" */
/** @import { Mesh } from "./model.js" */

/** A snapshot of 1,000 nodes has megabytes, so large meshes are polled less often. */
const POLL_MS = { small: 2000, large: 5000 };
const LARGE_MESH = 200;

/** A server that has hung must not look live. */
const REQUEST_TIMEOUT_MS = 30_000;

const view = { selected: "", edges: "paths", table: "nodes", filter: "" };

/** @type {Mesh | undefined} */
let mesh;
/** @type {Graph | undefined} */
let graph;
let updated = "";

/** Browsers never send the fragment. Session storage survives a reload and, unlike a cookie, is private to the port. */
function storeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  if (token === null) return;
  sessionStorage.setItem("token", token);
  history.replaceState(null, "", "/");
}

/** @returns {Promise<Snapshot>} */
async function fetchSnapshot() {
  const headers = { Authorization: `Bearer ${sessionStorage.getItem("token")}` };
  const response = await fetch("/snapshot", { headers, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) }).catch(() => {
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
    const { sections, errors } = await fetchSnapshot();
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

async function poll() {
  if (!document.hidden) await refresh();
  setTimeout(poll, (mesh?.nodes.size ?? 0) > LARGE_MESH ? POLL_MS.large : POLL_MS.small);
}

function render() {
  const node = mesh?.nodes.get(view.selected) ?? mesh?.nodes.get(mesh.status.peer.id);
  if (!mesh || !node) return;
  view.selected = node.id;
  patch(find("#details"), details(mesh, node));
  patch(find("#hint"), [hint(mesh)]);
  graph ??= new Graph(find("#graph"), select);
  graph.update(mesh, view.selected, view.edges);
  renderTable();
}

function renderTable() {
  if (!mesh) return;
  const { caption, content } = table(mesh, view);
  patch(find("#count"), [caption]);
  patch(find("#table"), [content]);
}

/** @param {Mesh} shown */
function hint(shown) {
  const isDetailed = [...clusters(shown).values()].flat().length <= MAX_DETAILED_NODES;
  if (view.edges === "links") return isDetailed ? "Gossip links between all nodes" : "Gossip links of the selected node";
  return isDetailed ? "Paths that this node sends on" : "Select a node to draw its path; zoom in for names";
}

/** @param {string} id */
function select(id) {
  view.selected = id;
  find("#details").scrollTo(0, 0);
  render();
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
    render();
  }
});
find("#fit").addEventListener("click", () => graph?.fit());
find("#filter").addEventListener("input", ({ target }) => {
  if (target instanceof HTMLInputElement) view.filter = target.value;
  renderTable();
});
// Opening a new token's address in the same tab changes only the fragment.
addEventListener("hashchange", storeToken);

storeToken();
poll();
