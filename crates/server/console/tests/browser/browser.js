// Opens the page in Chromium or Firefox.

import assert from "node:assert/strict";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import axe from "axe-core";
import { chromium, firefox } from "playwright-core";

import { DEADLINE_MS } from "./cluster.js";

/** Directory for the pictures of the documentation, if they are wanted. */
export const SCREENSHOTS = process.env.STENTOR_SCREENSHOTS;
/** Directory for pictures of all views, if they are wanted. */
const GALLERY = process.env.STENTOR_GALLERY;
/** Path of Firefox, if it takes the place of Chromium. */
export const FIREFOX = process.env.STENTOR_TEST_FIREFOX;

/** Serves the scripts and styles from ui/ instead of the server's copies. */
function serveSources(context) {
  return context.route(/\/ui\/.*\.(js|css)$/, (route) => {
    const path = fileURLToPath(new URL(`../..${new URL(route.request().url()).pathname}`, import.meta.url));
    return route.fulfill({ path });
  });
}

function startChromium(members) {
  const hosts = [...members.map(({ name, address }) => `MAP ${name} ${address}`), "MAP * ~NOTFOUND"];
  return chromium.launch({
    executablePath: process.env.STENTOR_TEST_CHROMIUM,
    args: ["--disable-gpu", "--no-proxy-server", "--disable-lcd-text", `--host-resolver-rules=${hosts.join(",")}`],
    timeout: DEADLINE_MS,
  });
}

/** Firefox can't map names to ports, so each member is the proxy for its own name. Other names get a closed port. */
function startFirefox(members) {
  const addresses = JSON.stringify(Object.fromEntries(members.map(({ name, address }) => [name, address])));
  const script = `function FindProxyForURL(url, host) { return "PROXY " + (${addresses}[host] ?? "127.0.0.1:1"); }`;
  return firefox.launch({
    channel: "moz-firefox",
    executablePath: FIREFOX,
    firefoxUserPrefs: {
      "network.proxy.type": 2,
      "network.proxy.autoconfig_url": `data:text/javascript,${encodeURIComponent(script)}`,
      "network.proxy.allow_hijacking_localhost": true,
      "network.proxy.failover_direct": false,
    },
    timeout: DEADLINE_MS,
  });
}

/** Starts a browser that can reach only these members, as `http://NAME:2379`. */
export async function startBrowser(members) {
  const browser = await (FIREFOX ? startFirefox(members) : startChromium(members));

  /**
   * Opens a page until the test `t` ends. The test fails if the page throws, violates its Content-Security-Policy,
   * lacks one of its files, or asks another origin.
   */
  async function open(t, member, fragment = "", options = {}) {
    const origin = `http://${member.name}:2379`;
    const context = await browser.newContext({ viewport: { width: 1200, height: 720 }, ...options });
    context.setDefaultTimeout(DEADLINE_MS);
    if (process.env.STENTOR_TEST_SOURCES) await serveSources(context);
    const page = await context.newPage();
    const problems = [];
    page.on("pageerror", (error) => problems.push(error.stack));
    // The page asks before it leaves an unsaved edit.
    page.on("dialog", (dialog) =>
      dialog.type() === "beforeunload" ? dialog.accept() : problems.push(dialog.message()),
    );
    page.on("request", (request) => {
      if (!/^(data|blob):/.test(request.url()) && !request.url().startsWith(`${origin}/`)) problems.push(request.url());
    });
    page.on("console", (message) => {
      const isFailedCall = ["v3/", "metrics"].some((path) => message.location().url.startsWith(`${origin}/${path}`));
      if (message.type() === "error" && !isFailedCall) problems.push(message.text());
    });
    t.after(async () => {
      await context.close();
      assert.deepEqual(problems, []);
    });
    await page.goto(`${origin}/ui/${fragment}`);
    return page;
  }

  return { open, stop: () => browser.close() };
}

/** Waits until an element that matches `selector` contains `text`. */
export function see(page, selector, text) {
  return page.locator(selector, { hasText: text }).first().waitFor();
}

export function press(page, name) {
  return page.getByRole("button", { name, exact: true }).click();
}

/**
 * Lets the server handle the page's next transaction, then runs `meanwhile`, and breaks the connection.
 *
 * @param {import("playwright-core").Page} page
 * @param {{ address: string }} member
 * @param {() => Promise<unknown>} [meanwhile]
 */
export function loseNextReply(page, member, meanwhile) {
  async function lose(route) {
    await forward(route, member);
    await meanwhile?.();
    await route.abort();
  }
  return page.route("**/v3/kv/txn", lose, { times: 1 });
}

/**
 * Sends a copy of an intercepted request to a member.
 *
 * @param {import("playwright-core").Route} route
 * @param {{ address: string }} member
 */
export async function forward(route, member) {
  const request = route.request();
  const { authorization } = request.headers();
  const options = { method: "POST", body: request.postData(), headers: authorization && { authorization } };
  const response = await fetch(`http://${member.address}${new URL(request.url()).pathname}`, options);
  assert.ok(response.ok, await response.text());
}

/** Returns the serious faults of accessibility that axe finds with these options. */
export async function findViolations(page, options = {}) {
  if (await page.evaluate(() => !globalThis.axe)) await page.evaluate(axe.source);
  const run = (options) => globalThis.axe.run({ ...options, resultTypes: ["violations"] });
  const { violations } = await page.evaluate(run, options);
  return violations
    .filter(({ impact }) => impact === "serious" || impact === "critical")
    .map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
}

/** Saves a picture in the gallery as `name`, and in the documentation if `documentedName` is set. */
export async function screenshot(page, name, documentedName) {
  const paths = [
    GALLERY && join(GALLERY, `${name}.png`),
    SCREENSHOTS && documentedName && join(SCREENSHOTS, `console-${documentedName}.png`),
  ];
  for (const path of paths.filter(Boolean)) {
    await page.mouse.move(0, 0);
    await page.screenshot({ path });
  }
}
