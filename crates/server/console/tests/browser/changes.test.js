// Finding a bad change and undoing it, and the safeguards of a restore.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { loseNextReply, press, see, startBrowser } from "./browser.js";
import { startDemo } from "./cluster.js";

let demo, browser;

before(async () => {
  demo = await startDemo();
  browser = await startBrowser([demo]);
});

after(async () => {
  await browser?.stop();
  await demo?.kill();
});

const confirm = (page, name) => page.getByRole("dialog").getByRole("button", { name }).click();

test("the bad change of the demo is found and undone, and so is the restore", async (t) => {
  const page = await browser.open(t, demo, demo.fragment);
  const group = page.locator(".group", { hasText: "bob changed 3 keys" });
  await see(group, ".difference", /deleted\s*\/config\/checkout\/rate-limit/);
  await see(group, ".line.added", "orders-replica");
  await see(group, ".writes", /The sum of 3 writes:.*bob.*alice/);
  // Below a long diff, the note would be off the screen.
  await see(group, ".writes + *", "orders-replica");
  await press(group, "Undo…");
  await see(page, "dialog .added", "orders-primary");
  assert.equal(await page.locator("dialog .notice").count(), 0);
  await confirm(page, "Restore 3 keys, deleting 1");
  await see(page, ".notice", "Restored 3 keys");
  // What alice had changed before bob stays.
  assert.match((await demo.get("/config/checkout/settings")).value, /^(?=.*orders-primary)(?=.*gift-wrap)/s);
  assert.ok(await demo.get("/config/checkout/rate-limit"));
  assert.equal(await demo.get("/config/checkout/debug"), null);

  await press(page, "Undo the restore…");
  await confirm(page, "Restore 3 keys");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.match((await demo.get("/config/checkout/settings")).value, /orders-replica/);
});

test("a restore writes only what is selected, and overwrites nothing unseen", async (t) => {
  await demo.put("/some/a", "old");
  const since = await demo.put("/some/b", "old");
  await demo.putAll([
    ["/some/a", "new"],
    ["/some/b", "new"],
  ]);
  const { ID: lease } = await demo.call("lease/grant", { TTL: 3600 });
  await demo.put("/some/leased", "", { lease });
  const page = await browser.open(t, demo, `#/changes?prefix=/some/&since=${since}`);
  await page.getByLabel("Also show 1 key with a lease").check();
  assert.ok(await page.getByLabel("Select /some/leased").isDisabled());

  await page.getByLabel("Select /some/a").check();
  await press(page, "Restore 1 selected…");
  await see(page, "dialog .removed", "new");
  await demo.put("/some/a", "theirs");
  await confirm(page, "Restore 1 key");
  await see(page, "dialog [role=alert]", "/some/a was written");
  assert.equal((await demo.get("/some/a")).value, "theirs");

  await press(page, "Preview again");
  await see(page, "dialog .notice", "changed again");
  await confirm(page, "Restore 1 key");
  await see(page, ".notice", "Restored 1 key");
  assert.deepEqual([(await demo.get("/some/a")).value, (await demo.get("/some/b")).value], ["old", "new"]);
});

test("a large restore takes several transactions", async (t) => {
  const keys = Array.from({ length: 200 }, (_, index) => `/many/${index}`);
  const since = await demo.put("/many/0", "kept");
  for (const part of [keys.slice(0, 100), keys.slice(100)]) await demo.putAll(part.map((key) => [key, "new"]));
  const page = await browser.open(t, demo, `#/changes?prefix=/many/&since=${since}`);
  await press(page, "Restore all…");
  await see(page, "dialog .notice", "several transactions");
  await confirm(page, "Restore 200 keys, deleting 199");
  await see(page, ".empty", "No key differs");
});

test("a restore whose reply is lost is reported as made", async (t) => {
  const since = await demo.put("/lost/a", "old");
  await demo.putAll([
    ["/lost/a", "new"],
    ["/lost/b", "new"],
  ]);
  const page = await browser.open(t, demo, `#/changes?prefix=/lost/&since=${since}`);
  await press(page, "Restore all…");
  await loseNextReply(page, demo);
  await confirm(page, "Restore 2 keys");
  await see(page, ".notice", "Restored 2 keys");
  assert.equal((await demo.get("/lost/a")).value, "old");
});

test("a time in the future is refused", async (t) => {
  const page = await browser.open(t, demo, "#/changes?since=2999-01-01 10:00");
  await see(page, "[role=alert]", "2999-01-01 10:00:00 is in the future");
  assert.equal(await page.locator(".comparison").count(), 0);
  await page.evaluate(() => (location.hash = "#/changes?until=2998-01-01 10:00"));
  await see(page, "[role=alert]", "2998-01-01 10:00:00 is in the future");

  await page.getByRole("link", { name: "Keys", exact: true }).click();
  await page.getByLabel("Go to time").fill("2997-01-01T10:00");
  await press(page, "Go");
  await see(page, "[role=alert]", "2997-01-01 10:00:00 is in the future");
});

test("an empty comparison follows now, and a list says that it is outdated but keeps the selection", async (t) => {
  const page = await browser.open(t, demo, "#/changes?prefix=/now/&since=5m");
  await see(page, ".empty", "No key differs");
  await demo.put("/now/a", "");
  await page.getByLabel("Select /now/a").check();

  await demo.put("/now/b", "");
  await see(page, ".notice", "There are newer changes");
  assert.ok(await page.getByLabel("Select /now/a").isChecked());
  await press(page, "Refresh");
  await see(page, ".comparison h1", "2 keys");
});

test("each new question is answered for a new now", async (t) => {
  await demo.put("/asked/a", "");
  const page = await browser.open(t, demo, "#/changes?prefix=/asked/&since=5m");
  await see(page, ".comparison h1", "1 key");
  await demo.put("/asked/b", "");
  await press(page, "5 min");
  await see(page, ".comparison h1", "2 keys");
  await demo.put("/asked/c", "");
  await page.getByLabel("Filter by prefix").fill("/asked");
  await see(page, ".comparison h1", "3 keys");
});

test("a time before the first write or before the kept history is named as such", async (t) => {
  const page = await browser.open(t, demo, "#/changes?prefix=/config/&since=1d");
  await press(page, "Restore all…");
  await see(page, "dialog [role=alert]", "The store was still empty");
  assert.equal(await page.getByRole("dialog").getByRole("button", { name: "Restore" }).count(), 0);
  await press(page, "Close");

  const revision = await demo.put("/elsewhere", "");
  await demo.call("kv/compaction", { revision, physical: true });
  await press(page, "Compare");
  await see(page, ".notice", `(revision ${revision}). Earlier changes were compacted`);
  await page.getByLabel("From").fill("yesterday");
  await press(page, "Compare");
  await see(page, "[role=alert]", "is not a moment");
});
