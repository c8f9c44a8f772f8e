/** The page of `meshctl ui` in a browser. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { clickNode, drawn, open, screenshot } from "./browser.js";
import { peerId, simulate } from "./mock.js";

/** @import { Page } from "playwright-core" */
/** @import { Sections } from "./mock.js" */

/** @type {(page: Page, name: string) => Promise<void>} */
const press = (page, name) => page.locator(".toolbar").getByRole("button", { name, exact: true }).click();

/** @type {(page: Page, selector: string) => Promise<string[]>} */
const labels = async (page, selector) => (await drawn(page, selector)).map((one) => one.label).sort();

/**
 * Changes the peer with this index and the path to it.
 * @param {Sections} mesh
 * @param {number} index
 * @param {Partial<import("../page/api.js").Peer>} peer
 * @param {Partial<import("../page/api.js").Path>} path
 */
function change(mesh, index, peer, path) {
  Object.assign(mesh.peers.peers[index] ?? assert.fail(), peer);
  Object.assign(mesh.paths.paths[index - 1] ?? assert.fail(), path);
}

test("shows clusters, path types, health, details and every table", async (t) => {
  const mesh = simulate(11, ["east", "west", "edge"]);
  change(mesh, 3, {}, { kind: "vxlan", encrypted: false });
  change(mesh, 5, { state: "dead" }, { up: false, reason: "the peer is dead" });
  change(mesh, 8, {}, { loss: 0.2 });
  const { page, problems } = await open(t, mesh);
  assert.deepEqual(await labels(page, ".cluster"), ["east · 4 nodes", "edge · 3 nodes\n2 with problems", "west · 4 nodes"]);
  for (const [tone, index] of Object.entries({ self: 0, vxlan: 3, bad: 5, relay: 7, warn: 8 })) {
    assert.deepEqual(await labels(page, `node.${tone}`), [`node-${index}`]);
  }
  assert.match(await page.locator("#tiles").innerText(), /10 of 11[^]*9 of 10[^]*8 of 9[^]*64 of 256/);
  await clickNode(page, "node-7");
  assert.match(await page.locator("#details").innerText(), /relay via node-1/);
  await screenshot(page, "small");
  await press(page, "Control links");
  assert.equal((await drawn(page, "edge")).length, mesh.links.links.length);
  await page.emulateMedia({ colorScheme: "dark" });
  const tables = { Nodes: "node-5", "Address blocks": "10.32.0.0/24", "Local pods": "shop/web", Services: "5432/tcp", Events: "node-10" };
  for (const [name, first] of Object.entries(tables)) {
    await press(page, name);
    assert((await page.locator("tbody tr").first().innerText()).includes(first), name);
    await screenshot(page, `dark ${name}`);
  }
  await page.setViewportSize({ width: 600, height: 900 });
  await page.waitForFunction(() => document.documentElement.scrollWidth <= innerWidth);
  await screenshot(page, "narrow");
  assert.deepEqual(problems, []);
});

test("takes the token out of the address, keeps it for a reload, and shows nothing without it", async (t) => {
  const { page, problems, root, url } = await open(t, simulate(1, ["default"]));
  assert.equal(page.url(), root);
  await page.reload();
  await page.getByText("Live ·").waitFor();
  await screenshot(page, "alone");
  assert.deepEqual(problems, []);

  await page.evaluate(() => sessionStorage.clear());
  await page.reload();
  await page.getByText("the token is missing or wrong").waitFor();
  assert.doesNotMatch(await page.content(), /node-0/);
  await page.goto(url);
  await page.getByText("Live ·").waitFor();
  assert.equal(page.url(), root);
});

test("names from peers stay text", async (t) => {
  const hostile = `<img src=x onerror="document.title='owned'"><script>alert(1)</script>"]#{`;
  const plain = simulate(8, ["east", "__proto__", hostile]);
  plain.status.reasons.push("node-1");
  const texts = /^(node-1|web|db|discovered|handshake completed|the node answers|0\.1\.0)$/;
  const mesh = JSON.parse(JSON.stringify(plain), (_, value) => (typeof value === "string" && texts.test(value) ? hostile : value));
  const { page, problems } = await open(t, mesh);
  await page.locator(`#table [data-peer="${peerId(1)}"]`).click();
  assert.equal(await page.locator("#details bdi").innerText(), hostile);
  assert.equal(await page.locator("#alerts").innerText(), hostile);
  assert.equal((await drawn(page, ".cluster")).length, 3);
  await screenshot(page, "hostile");
  for (const name of ["Nodes", "Address blocks", "Local pods", "Services", "Events"]) {
    await press(page, name);
    assert((await page.locator("#table").textContent())?.includes(hostile), name);
    assert.equal(await page.locator("img, script").count(), 2, "only the logo and the page's script");
  }
  assert.equal(await page.title(), "node-0 · Meshwork");
  assert.deepEqual(problems, []);

  // The policy would stop the markup even if the page had a bug, and the test would notice.
  await assert.rejects(page.evaluate((markup) => Reflect.set(document.body, "innerHTML", markup), hostile), /TrustedHTML/);
  await page.evaluate(() => new Promise(requestAnimationFrame));
  assert.match(problems.join(), /TrustedHTML/);
});

test("follows changes and outages without losing the operator's place", async (t) => {
  const mesh = simulate(6, ["default"]);
  const { page, problems, meshctl, stopDaemon, restartDaemon } = await open(t, mesh);
  await screenshot(page, "one cluster");
  const button = page.locator(`#table [data-peer="${peerId(2)}"]`);
  await button.click();
  change(mesh, 2, {}, { kind: "relay", via: [peerId(4)] });
  await page.locator("#details").getByText("relay via node-4").waitFor();
  assert(await button.evaluate((element) => element === document.activeElement));
  assert.equal((await drawn(page, "edge.relay")).length, 2);

  const grown = simulate(7, ["default"]);
  change(grown, 1, { cluster: "moved" }, {});
  change(grown, 2, { state: "removed" }, {});
  Object.assign(grown.status, { healthy: false, reasons: ["no path to node-3"] });
  Object.assign(mesh, grown);
  await page.locator("#alerts").getByText("no path to node-3").waitFor();
  assert.deepEqual(await labels(page, ".cluster"), ["default · 5 nodes\n1 with problems", "moved · 1 node"]);
  assert.equal((await drawn(page, ".peer:child")).length, 6);
  assert.deepEqual(problems, []);

  stopDaemon();
  await page.getByText("Stale ·").waitFor();
  assert.match(await page.locator("#alerts").innerText(), /cannot reach meshd/);
  await screenshot(page, "stale");
  restartDaemon();
  await page.getByText("Live ·").waitFor();
  meshctl.kill();
  await page.getByText("cannot reach meshctl ui").waitFor();
});

test("stays usable with 1,000 nodes", async (t) => {
  const mesh = simulate(1000, ["east", "west", "north", "south", "edge", "lab"]);
  change(mesh, 998, { state: "dead" }, { up: false, reason: "the peer is dead" });
  change(mesh, 500, { state: "suspect" }, {});
  const started = performance.now();
  const { page, problems } = await open(t, mesh);
  t.diagnostic(`start to first render: ${Math.round(performance.now() - started)} ms`);

  const nodes = await drawn(page, ".peer");
  const { width, height } = (await page.locator("#graph").boundingBox()) ?? assert.fail();
  assert.equal(new Set(nodes.map(({ at }) => `${Math.round(at.x / 4)} ${Math.round(at.y / 4)}`)).size, 1000, "none overlap");
  assert(nodes.every(({ at }) => at.x > 0 && at.x < width && at.y > 0 && at.y < height));
  assert.deepEqual(await labels(page, "node.bad"), ["node-998"], "idle paths are no fault");
  assert.equal(await page.locator("tbody tr").count(), 200);
  assert.match(await page.locator("tbody tr").first().innerText(), /node-998/);

  await clickNode(page, "node-770");
  assert.equal((await drawn(page, "edge")).length, 2, "the hops of the selected path");
  await screenshot(page, "large");
  const cost = await page.locator('[data-edges="links"]').evaluate((/** @type {HTMLElement} */ button) => {
    const before = performance.now();
    button.click();
    return performance.now() - before;
  });
  t.diagnostic(`one update, without painting: ${Math.round(cost)} ms`);
  assert.equal((await drawn(page, "edge")).length, 8);

  await page.locator("#graph").hover();
  await page.mouse.wheel(0, -300);
  await page.waitForFunction((first) => {
    return Reflect.get(document.querySelector("#graph") ?? {}, "_cyreg").cy.$id(first?.id).renderedPosition().x !== first?.at.x;
  }, nodes[0]);
  await page.locator("#filter").fill("node-987");
  const zoomed = await drawn(page, ".peer");
  change(mesh, 987, { state: "dead" }, { up: false, reason: "the peer is dead" });
  await page.locator("tbody").getByText("dead").waitFor();
  assert.equal(await page.locator("tbody tr").count(), 1);
  assert.deepEqual(await drawn(page, ".peer"), zoomed, "an update keeps the viewport");
  await screenshot(page, "zoomed");
  assert.deepEqual(problems, []);
});

test("draws every path up to 24 nodes, and then only the selected one", async (t) => {
  const mesh = simulate(24, ["default"]);
  const { page, problems } = await open(t, mesh);
  assert.equal((await drawn(page, "edge")).length, 23 + 1, "each peer, and the first hop of the relayed paths");
  await screenshot(page, "24 nodes");
  Object.assign(mesh, simulate(60, ["default"]));
  await page.getByText("Select a node to draw its path").waitFor();
  assert.equal((await drawn(page, "edge")).length, 0);
  await screenshot(page, "60 nodes");
  assert.deepEqual(problems, []);
});

/**
 * An edge as one node reports it. Ends are CLUSTER/NAMESPACE/NAME or an address.
 * @param {string} from
 * @param {string} to
 * @param {number} port
 * @param {object} fields
 */
function edge(from, to, port, fields = {}, bytes = 2048) {
  const workload = (/** @type {string} */ end) => {
    const [cluster, namespace, ...name] = end.split("/");
    return namespace ? { kind: "pods", cluster, namespace, name: name.join("/") } : { kind: "address", name: end };
  };
  const totals = { at_source: { flows: 1, bytes }, at_destination: { flows: 1, bytes } };
  return { source: workload(from), destination: workload(to), protocol: "tcp", port, outcome: "allowed", ...totals, ...fields };
}

test("the service map combines the nodes' flows, and reads them only while it is open", async (t) => {
  const none = { flows: 0, bytes: 0 };
  const edges = [
    edge("198.51.100.7", "east/shop/web", 443, {}, 8e6),
    edge("east/shop/web", "east/shop/api", 8080, {}, 3e6),
    edge("east/shop/web", "east/shop/cache", 6379),
    edge("east/shop/web", "east/shop/cache", 6380, { outcome: "refused" }),
    edge("east/shop/api", "west/data/db", 5432, { at_destination: none }, 5 << 20),
    edge("east/jobs/report", "west/data/db", 5432, { outcome: "no_reply", at_destination: none }),
    edge("east/shop/api", "203.0.113.9", 443),
  ];
  const remote = [
    edge("east/shop/api", "west/data/db", 5432, { at_source: none, policies: ["data/db"] }, 5 << 20),
    edge("east/jobs/report", "west/data/db", 5432, { outcome: "dropped", policies: ["data/db"] }, 180),
    edge("west/data/db", "west/data/db", 2380),
  ];
  const refusal = { error: { code: "forbidden", message: "node-2 refused the request", hint: "" } };
  let requests = 0;
  const { page, problems } = await open(t, simulate(3, ["east", "west", "edge"]), (node) => {
    requests++;
    return node === null ? { edges } : node === peerId(1) ? { edges: remote, lost: { flows: 12 } } : refusal;
  });
  const refreshes = async () => {
    for (let round = 0; round < 2; round++) await page.waitForResponse("**/snapshot");
  };
  await refreshes();
  assert.equal(requests, 0);

  await press(page, "Service map");
  await page.getByText("2 of 3 nodes").waitFor();
  const panel = await page.locator("#details").innerText();
  for (const text of ["node-2 refused the request", "node-1: not shown: 12 flows", "5432/tcp, 1 flow, dropped by data/db"]) {
    assert(panel.includes(text), `${text} in ${panel}`);
  }
  assert.equal((await drawn(page, "node")).length, 7);
  assert((await labels(page, "edge.good")).includes("5432/tcp · 5.0 MiB"), "both ends report it, and it counts once");
  assert.deepEqual(await labels(page, "edge.bad"), ["5432/tcp · dropped"]);
  assert.deepEqual(await labels(page, "edge.warn"), ["6380/tcp · refused"], "the drop explains the unanswered attempts");
  await screenshot(page, "service map");

  const [db] = await drawn(page, 'node[label ^= "db"]');
  await page.locator("#service-map").click({ position: db?.at });
  await page.locator("#details h2").getByText("west/data/db").waitFor();
  assert.equal(await page.locator("#details li").count(), 3);
  edges.push(edge("east/shop/cache", "west/data/db", 5432));
  await page.locator("#details li").nth(3).waitFor();

  await page.locator(`#table [data-peer="${peerId(1)}"]`).click();
  await page.locator("#details h2").getByText("node-1").waitFor();
  await refreshes();
  const before = requests;
  await refreshes();
  assert(before > 0 && requests === before);
  await clickNode(page, "node-2");
  assert.deepEqual(problems, []);
});

test("the service map is bounded, and its names stay text", async (t) => {
  const hostile = `<img src=x onerror="document.title='owned'"><script>alert(1)</script>"]#{`;
  const edges = Array.from({ length: 600 }, (_, index) => edge(`a/n/client-${index % 40}`, `a/n/server-${index % 37}`, 1 + index));
  edges.push(edge(`a/n/${hostile}`, "a/n/server-1", 80, { outcome: "dropped", policies: [hostile] }, 1));
  const asked = new Set();
  const { page, problems } = await open(t, simulate(300, ["a"]), (node) => {
    asked.add(node);
    return node === null ? { edges } : { edges: [], warnings: [hostile] };
  });
  await press(page, "Service map");
  await page.getByText("128 of 300 nodes").waitFor();
  assert.deepEqual([(await drawn(page, "node")).length <= 60, (await drawn(page, "edge")).length, asked.size], [true, 150, 128]);
  const panel = await page.locator("#details").innerText();
  for (const text of ["the 451 smallest edges", `a/n/${hostile} →`, `dropped by ${hostile}`, `node-1: ${hostile}`]) {
    assert(panel.includes(text), text);
  }
  assert.equal(await page.locator("img, script").count(), 2, "only the logo and the page's script");
  await screenshot(page, "large service map");
  assert.deepEqual(problems, []);
});
