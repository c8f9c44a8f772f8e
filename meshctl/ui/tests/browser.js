/** Runs `meshctl ui` against the mock daemon and opens its page in headless Chromium. */

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after } from "node:test";
import { chromium } from "playwright-core";
import { serve } from "./mock.js";

/** @import { Page } from "playwright-core" */

/** Only ends a failed test, so it allows for a busy machine. */
const TIMEOUT_MS = 120_000;

const { MESHCTL, CHROMIUM, SCREENSHOTS } = process.env;

const browser = await chromium.launch({
  executablePath: execFileSync("sh", ["-c", 'command -v "$0"', CHROMIUM ?? "chromium"], { encoding: "utf8" }).trim(),
  // The page must work offline, and Chromium's own services must stay offline too.
  args: ["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
});
after(() => browser.close());

/**
 * `problems` collects exceptions, console errors such as CSP violations, and requests that leave the server or expose the
 * token.
 * @param {import("node:test").TestContext} test
 * @param {import("./mock.js").Sections} sections
 * @param {import("./mock.js").Flows} [flows]
 */
export async function open(test, sections, flows) {
  assert(MESHCTL, "set MESHCTL to the path of the binary, or run `make test-ui`");
  const directory = await mkdtemp(join(tmpdir(), "meshwork-ui-"));
  const socket = join(directory, "socket");
  const daemon = await serve(socket, sections, flows);
  const meshctl = spawn(MESHCTL, ["--socket", socket, "ui"], { stdio: ["ignore", "pipe", "ignore"] });
  const page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
  test.after(async () => {
    meshctl.kill();
    daemon.close();
    await page.close();
    await rm(directory, { recursive: true });
  });
  const { value: url } = await createInterface(meshctl.stdout)[Symbol.asyncIterator]().next();
  assert(url, "meshctl ui exited without printing an address");
  const [root, token] = url.split("#token=");

  /** @type {string[]} */
  const problems = [];
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on("pageerror", (error) => problems.push(error.message));
  page.on("console", (message) => ["error", "warning"].includes(message.type()) && problems.push(message.text()));
  page.on("request", (request) => {
    const exposed = `${request.url().split("#")[0]} ${request.headers().referer}`;
    if (!exposed.startsWith(root) || exposed.includes(token)) problems.push(`request for ${exposed}`);
  });
  await page.goto(url);
  await page.getByText("Live ·").waitFor();
  return { page, problems, root, url, meshctl, restartDaemon: () => daemon.listen(socket), stopDaemon: () => daemon.close() };
}

/**
 * The graph's elements that match a selector, with their positions on the canvas.
 * @param {Page} page
 * @param {string} selector
 */
export function drawn(page, selector) {
  return page.locator(":is(#graph, #service-map):visible").evaluate((container, wanted) => {
    /** @type {import("cytoscape").Core} */
    const cy = Reflect.get(container, "_cyreg").cy;
    return cy.$(wanted).map((one) => ({
      id: one.id(),
      label: String(one.data("label")),
      at: one.isNode() ? one.renderedPosition() : { x: 0, y: 0 },
    }));
  }, selector);
}

/**
 * Clicks a node on the canvas and waits for its details.
 * @param {Page} page
 * @param {string} name
 */
export async function clickNode(page, name) {
  const [node] = await drawn(page, `node[label = "${name}"]`);
  assert(node, `${name} is not drawn`);
  await page.locator("#graph").click({ position: node.at });
  await page.locator("#details h2").getByText(name, { exact: true }).waitFor();
}

/**
 * Saves a picture if SCREENSHOTS names a directory.
 * @param {Page} page
 * @param {string} name
 */
export async function screenshot(page, name) {
  if (SCREENSHOTS) await page.screenshot({ path: join(SCREENSHOTS, `${name}.png`), fullPage: true });
}
