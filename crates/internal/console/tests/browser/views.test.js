// Each view, on a cluster with realistic data. These tests also take the pictures of the documentation.

import assert from "node:assert/strict";
import { request } from "node:http";
import { after, before, test } from "node:test";

import { prefixRange, toWire } from "../../ui/lib/ranges.js";
import { press, screenshot, SCREENSHOTS, see, startBrowser } from "./browser.js";
import { startCluster, until } from "./cluster.js";
import { CONFIG, fill, POD, SESSIONS, startTraffic } from "./shop.js";

let cluster, browser, member, revisions, stopTraffic;

before(async () => {
  cluster = await startCluster([["--ui-write"], [], ["--ui=false"]]);
  [member] = cluster.members;
  browser = await startBrowser(cluster.members);
  stopTraffic = startTraffic(member);
  // In the pictures, the versions should have different times.
  revisions = await fill(member, SCREENSHOTS ? 7000 : 0);
});

after(async () => {
  await stopTraffic?.();
  await browser?.stop();
  await cluster?.stop();
});

test("Live shows the cluster, earlier changes and new ones", async (t) => {
  const page = await browser.open(t, member, "", { colorScheme: "dark" });
  await see(page, ".state", "Live");
  await see(page, ".members li", "leader");
  assert.deepEqual(await page.locator(".members .name").allTextContents(), ["node-1", "node-2", "node-3"]);
  await see(page, "[aria-label='Writes per second'] strong", /[1-9]/);
  await see(page, "[aria-label=Storage]", "of 2 GiB");
  await screenshot(page, "live");

  await page.keyboard.press("/");
  await page.keyboard.type("/flags/");
  await page.waitForURL(/prefix=\/flags\/$/);
  await see(page, ".change", "/flags/gift-cards");
  await member.put("/flags/gift-cards", "staff only");
  await page.locator(".change button", { hasText: "staff only" }).click();
  await see(page, ".details .removed", "off");
  assert.ok((await page.locator(".change .key").allTextContents()).every((key) => key.startsWith("/flags/")));

  await member.put("/flags/one-click", "while paused");
  await press(page, "Resume");
  await see(page, ".change", "while paused");
});

test("Keys compares any two versions", async (t) => {
  const page = await browser.open(t, member, `#/keys?key=${CONFIG}`, { deviceScaleFactor: SCREENSHOTS ? 1.5 : 1 });
  await see(page, "[aria-selected=true]", "settings");
  await see(page, ".code.json", '"replicas": 6');
  await press(page, "Diff");
  await see(page, ".line.added", "orders-replica");
  assert.deepEqual(await page.locator(".line mark").allTextContents(), ["primary", "replica", "2000", "20"]);
  await screenshot(page, "keys");

  await page.getByLabel("Compared with").selectOption(String(revisions[0]));
  await see(page, ".line.removed", '"replicas": 4');
  await page.reload();
  await see(page, ".line.removed", '"replicas": 4');
});

test("Keys decodes objects of Kubernetes", async (t) => {
  const page = await browser.open(t, member, `#/keys?key=${POD}`);
  await see(page, ".code.kubernetes", "image: shop/checkout:2.14.0");
  await press(page, "Hex");
  await see(page, ".code.hex", "6b 38 73 00");
});

test("the tree is paged, searched and used with the keyboard", async (t) => {
  const page = await browser.open(t, member, "#/keys");
  await page.getByRole("treeitem", { name: `sessions/ ${SESSIONS.toLocaleString("en-US")}` }).click();
  await page.getByRole("treeitem", { name: "Show more" }).click();
  await see(page, "[role=treeitem]", "00399");
  assert.equal(await page.locator("[aria-level='3']", { hasText: /^\d+$/ }).count(), 400);

  await page.getByLabel("Search by prefix").fill("/config/c");
  await see(page, "[role=treeitem]", "/config/checkout/");
  await page.getByRole("tree").focus();
  for (const key of ["ArrowDown", "ArrowDown", "ArrowRight"]) await page.keyboard.press(key);
  await see(page, "[role=treeitem]", "banner");
  for (const key of ["ArrowDown", "Enter"]) await page.keyboard.press(key);
  await see(page, ".code", "Free shipping");
});

test("the time slider shows the tree as it was", async (t) => {
  const revision = await member.put("/config/search/stop-words", "a, the");
  await member.delete("/config/search/stop-words");
  await member.put("/config/search/boost", "2");
  const page = await browser.open(t, member, "#/keys?prefix=/config/search/");
  await see(page, "[role=treeitem]", "boost");
  await page.getByRole("slider").fill(String(revision));
  await page.getByRole("treeitem", { name: "stop-words" }).click();
  await see(page, ".code", "a, the");
  assert.equal(await page.getByRole("treeitem", { name: "boost" }).count(), 0);

  await see(page, ".time", "ago");
  await page.getByLabel("Go to time").fill("2001-01-01T00:00:01");
  await press(page, "Go");
  await see(page, "[role=tree]", "No keys");
  await press(page, "Now");
  await see(page, ".viewer", "The key was deleted");
});

test("the page fits a phone", async (t) => {
  const phone = { viewport: { width: 375, height: 720 }, hasTouch: true, isMobile: true };
  const page = await browser.open(t, member, `#/keys?key=${CONFIG}&show=diff`, phone);
  const assertFits = async () => assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 375);
  await see(page, ".line.added", "orders-replica");
  await assertFits();
  await press(page, "Back to the tree");
  await page.getByRole("tree").waitFor();
  for (const [view, content] of Object.entries({ Live: ".change", Watchers: "table", Usage: "tbody tr" })) {
    await page.getByRole("link", { name: view, exact: true }).click();
    await page.locator(content).first().waitFor();
    await assertFits();
  }
});

test("Usage leads from the largest prefix to its keys", async (t) => {
  const page = await browser.open(t, member, "#/usage?sort=keys");
  await see(page, "tbody tr:first-child", /\/sessions\/.*1,280/);
  await page.getByRole("link", { name: "/config/" }).click();
  await page.getByRole("link", { name: "/config/checkout/" }).click();
  await page.getByRole("link", { name: "/config/checkout/banner" }).click();
  await see(page, ".code", "Free shipping");
});

test("a slow watcher stands out", async (t) => {
  function watch(prefix, agent, onResponse) {
    const call = request(
      `http://${member.address}/v3/watch`,
      { method: "POST", headers: { "Grpc-Metadata-User-Agent": agent } },
      onResponse,
    );
    // Closing the connection is reported as an error.
    call.on("error", () => {}).end(JSON.stringify({ create_request: toWire(prefixRange(prefix)) }));
    t.after(() => call.destroy());
  }
  const agents = {
    "/services/": "gateway/3.2",
    "/config/checkout/": "checkout/2.14",
    "/flags/": "storefront/8.1",
    "/orders/": "payments/1.9",
    "/locks/": "scheduler/0.7",
  };
  for (const [prefix, agent] of Object.entries(agents)) watch(prefix, agent, (response) => response.resume());
  watch("/reports/", "exporter/0.4", (response) => response.pause());
  await until("a blocked watcher", async () => {
    await member.put("/reports/daily", "x".repeat(500_000));
    return (await member.call("introspection/watchers", {})).totals.blocked;
  });

  const page = await browser.open(t, member, "#/watchers", { viewport: { width: 1200, height: 460 } });
  await see(page, "tbody tr.slow:first-child", /\/reports\/\*.*exporter/);
  await screenshot(page, "watchers");
  await press(page, "Watches");
  await see(page, "tbody tr:first-child", "/config/checkout/*");
  await page.getByLabel("Filter by prefix").fill("/orders/");
  await see(page, "tbody tr:only-child", "/orders/*");
});

test("the page is read-only without --ui-write, and absent with --ui=false", async (t) => {
  const page = await browser.open(t, cluster.members[1], `#/keys?key=${CONFIG}`);
  await see(page, ".code", "replicas");
  await see(page, ".top", "read-only");
  assert.equal(await page.getByRole("button", { name: /Edit|Delete|Undo|New key/ }).count(), 0);
  assert.equal((await fetch(`http://${cluster.members[2].address}/ui/`)).status, 404);
});
