// Opens the page in Chromium.

import assert from "node:assert/strict";
import { join } from "node:path";

import { chromium } from "playwright-core";

import { DEADLINE_MS } from "./cluster.js";

/** Directory for the pictures of the documentation, if they are wanted. */
export const SCREENSHOTS = process.env.STENTOR_SCREENSHOTS;

/** Starts a browser that can reach only these members, as `http://NAME:2379`. */
export async function startBrowser(members) {
  const hosts = [...members.map(({ name, address }) => `MAP ${name} ${address}`), "MAP * ~NOTFOUND"];
  const browser = await chromium.launch({
    executablePath: process.env.STENTOR_TEST_CHROMIUM,
    args: ["--disable-gpu", "--no-proxy-server", "--disable-lcd-text", `--host-resolver-rules=${hosts.join(",")}`],
    timeout: DEADLINE_MS,
  });

  /**
   * Opens a page until the test `t` ends. The test fails if the page throws, violates its Content-Security-Policy,
   * lacks one of its files, or asks another origin.
   */
  async function open(t, member, fragment = "", options = {}) {
    const origin = `http://${member.name}:2379`;
    const context = await browser.newContext({ viewport: { width: 1200, height: 720 }, ...options });
    context.setDefaultTimeout(DEADLINE_MS);
    const page = await context.newPage();
    const problems = [];
    page.on("pageerror", (error) => problems.push(error.stack));
    page.on("request", (request) => {
      if (!/^data:/.test(request.url()) && !request.url().startsWith(`${origin}/`)) problems.push(request.url());
    });
    page.on("console", (message) => {
      const isFailedCall = message.location().url.startsWith(`${origin}/v3/`);
      if (message.type() === "error" && !isFailedCall) problems.push(message.text());
    });
    t.after(async () => {
      await context.close();
      assert.deepEqual(problems, []);
    });
    await page.goto(`${origin}/ui${fragment}`);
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

export async function screenshot(page, name) {
  if (!SCREENSHOTS) return;
  await page.mouse.move(0, 0);
  await page.evaluate(() => document.activeElement.blur());
  await page.screenshot({ path: join(SCREENSHOTS, `console-${name}.png`) });
}
