// Each view, in the demo.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";

import { pod } from "../encode.js";
import { FIREFOX, press, see, startBrowser } from "./browser.js";
import { startDemo } from "./cluster.js";

const CONFIG = "/config/checkout/settings";
const POD = "/registry/pods/shop/checkout-7d9f4";

let browser, member;

before(async () => {
  member = await startDemo();
  browser = await startBrowser([member]);
  await member.put(POD, pod("checkout-7d9f4", "shop/checkout:2.14.0", "worker-2"));
});

after(async () => {
  await browser?.stop();
  await member?.kill();
});

test("Live shows the cluster without waiting for the chart, and earlier changes and new ones", async (t) => {
  const page = await browser.open(t, member, "#/cluster");
  let release;
  const chart = new Promise((resolve) => (release = resolve));
  await page.route("**/history/resolve", async (route) => {
    // Playwright doesn't get the body from Firefox, so the chart isn't held back there.
    if (route.request().postData()?.includes("ago_ms")) await chart;
    await route.continue();
  });
  await page.getByRole("link", { name: "Live" }).click();
  await see(page, ".state", "Live");
  await see(page, ".members li", "leader");
  await see(page, "[aria-label=Storage]", "of 16 MiB");
  release();
  await see(page, "[aria-label='Writes per second'] strong", /\d/);

  await page.keyboard.press("/");
  await page.keyboard.type("/flags/gift");
  await see(page, ".gap.end", "There are no earlier changes");
  await member.put("/flags/gift-cards", "staff only");
  await page.locator(".change button", { hasText: "staff only" }).click();
  await page.locator(".details .removed").waitFor();
  assert.ok((await page.locator(".change .key").allTextContents()).every((key) => key.startsWith("/flags/")));

  await member.put("/flags/gift-cards", "while paused");
  await press(page, "Resume");
  await see(page, ".change", "while paused");
});

test("Keys compares any two versions", async (t) => {
  const page = await browser.open(t, member, `#/keys?key=${CONFIG}`);
  await see(page, "[aria-selected=true]", "settings");
  await see(page, ".code.json", '"replicas": 6');
  await press(page, "Diff");
  await see(page, ".line.added", "orders-replica");
  assert.deepEqual(await page.locator(".line mark").allTextContents(), ["primary", "replica", "2000", "20"]);

  const first = await page.locator(".versions .revision").last().textContent();
  await page.getByLabel("Compared with").selectOption(first);
  await see(page, ".line.removed", '"replicas": 4');
  await page.reload();
  await see(page, ".line.removed", '"replicas": 4');
});

test("a value is copied and downloaded as it is stored", async (t) => {
  const page = await browser.open(t, member, `#/keys?key=${CONFIG}`, { permissions: ["clipboard-read"] });
  const { value } = await member.get(CONFIG);
  await press(page, "Copy the value");
  await see(page, ".export", "Copied");
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), value);
  if (FIREFOX) return t.diagnostic("the download isn't checked, since Playwright misses those of Firefox");
  const [download] = await Promise.all([page.waitForEvent("download"), press(page, "Download the value")]);
  assert.equal(download.suggestedFilename(), "settings.json");
  assert.equal(readFileSync(await download.path(), "latin1"), value);
});

test("a search finds parts of keys and of values, and says how far it has come", async (t) => {
  const page = await browser.open(t, member, "#/keys");
  const search = page.getByRole("searchbox", { name: "Search" });
  await search.fill("CheckOut");
  await see(page, ".matches button", CONFIG);
  await search.fill("orders-replica");
  await press(page, "Search the values too");
  await page.locator(".matches button", { hasText: CONFIG }).click();
  await see(page, ".code", "orders-replica");

  await search.fill("/catalog/products/");
  await see(page, ".notice", /Incomplete.*before \/catalog\/products\/020/);
  await press(page, "Continue");
  await see(page, ".footnote", "300 found in");
});

test("Keys decodes objects of Kubernetes", async (t) => {
  const page = await browser.open(t, member, `#/keys?key=${POD}`);
  await see(page, ".code.kubernetes", "image: shop/checkout:2.14.0");
  await press(page, "Hex");
  await see(page, ".code.hex", "6b 38 73 00");
});

test("the tree is paged, filtered and used with the keyboard", async (t) => {
  const page = await browser.open(t, member, "#/keys");
  await page.getByRole("treeitem", { name: "catalog/ 300" }).click();
  await page.getByRole("treeitem", { name: "Show more" }).click();
  await see(page, "[role=treeitem]", "0300");
  assert.equal(await page.locator("[aria-level='4']", { hasText: /^\d+$/ }).count(), 300);

  await page.getByLabel("Filter by prefix").fill("/config/c");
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

test("Leases leads from an election to the lease of its leader", async (t) => {
  const page = await browser.open(t, member, "#/leases");
  const election = page.locator(".queue", { hasText: "/elections/scheduler/" });
  await see(election, "h2", "2 waiting");
  await see(election, "li:first-child", /holder.*-1/);
  await election.getByTitle("Its lease").first().click();
  await see(page, "tbody tr:only-child", /\/elections\/scheduler\/.*\d+ s/);

  await page.evaluate(() => (location.hash = "#/leases?id=1"));
  await see(page, ".empty", "has expired or was revoked");
});

test("a filter stays in the view in which it was set", async (t) => {
  const page = await browser.open(t, member, "#/keys?prefix=/config/&find=checkout");
  await see(page, ".matches button", CONFIG);
  const tabs = page.getByRole("navigation", { name: "Views" }).getByRole("link");
  for (const tab of await tabs.all()) assert.match(await tab.getAttribute("href"), /^#\/\w+$/);

  await tabs.filter({ hasText: "Leases" }).click();
  await see(page, "[aria-label=Leases] h1", /^[1-9]\d* leases/);
  assert.equal(await page.getByLabel("Filter by prefix").inputValue(), "");

  await page.goBack();
  await see(page, ".matches button", CONFIG);
  assert.equal(await page.getByLabel("Filter by prefix").inputValue(), "/config/");
});

test("a slow watcher stands out", async (t) => {
  const page = await browser.open(t, member, "#/watchers");
  await see(page, "tbody tr.slow:first-child", /\/orders\/\*.*analytics/);
  await press(page, "Watches");
  await see(page, "tbody tr:first-child", "/config/cart/*");
  await page.getByLabel("Filter by prefix").fill("/nothing/");
  await see(page, ".empty", "No watcher passes the filters");
});

test("Cluster lists members, users and roles", async (t) => {
  const page = await browser.open(t, member, "#/cluster");
  await see(page, "tbody tr", /leader.*up to date.*\d+\.\d+.*of 16 MiB/);
  await see(page, ".notice", "Authentication is off");
  await see(page, "[aria-label=Users] li", "alice");
  await see(page, "[aria-label=Roles] li", /editor.*read, write.*\/config\//);
});

test("Usage leads from a prefix to its keys", async (t) => {
  const page = await browser.open(t, member, "#/usage?sort=keys");
  await see(page, "tbody tr:first-child", /\/catalog\/.*300/);
  await page.getByRole("link", { name: "/config/" }).click();
  await page.getByRole("link", { name: "/config/checkout/" }).click();
  await page.getByRole("link", { name: "/config/checkout/banner" }).click();
  await see(page, ".code", "Free shipping");
});

test("Clients names the program that makes the calls", async (t) => {
  const request = {
    method: "POST",
    headers: { "user-agent": "flooder/1.0" },
    body: '{"key":"AA==","range_end":"AA=="}',
  };
  for (let n = 0; n < 200; n++) await (await fetch(`http://${member.address}/v3/kv/range`, request)).arrayBuffer();

  const page = await browser.open(t, member, "#/clients?sort=bytes");
  await see(page, "tbody tr:first-child", /flooder\/1\.0.*127\.0\.0\.1/);
});

// This fills the store, so it comes last.
test("Usage names the prefix whose history has filled the quota", async (t) => {
  await assert.rejects(async () => {
    for (;;) {
      await member.gateway.call("kv/put", { key: btoa("/hog/a"), value: btoa("x".repeat(1_000_000)) });
      await member.delete("/hog/a");
    }
  }, /space exceeded/);
  const page = await browser.open(t, member, "#/cluster");
  await page.getByRole("link", { name: "What fills the store?" }).click();
  await see(page, "tbody tr:first-child", /\/hog\/.*\d MiB.*0 B.*\d MiB/);
  await see(page, ".notice", /A compaction would free ~?1\d MiB/);

  // A prefix must not hide that the store is full.
  const filtered = await browser.open(t, member, "#/usage?prefix=/config/");
  await see(filtered, "[role=alert]", "puts are refused");
  await see(filtered, ".notice", /of its quota\. The figures below cover only this prefix/);
  await filtered.getByRole("link", { name: "What fills the store?" }).click();
  await see(filtered, "tbody tr:first-child", "/hog/");
});
