// A cluster of three, in which members fail, history is compacted, or changes come too fast.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { press, see, startBrowser } from "./browser.js";
import { startCluster, until } from "./cluster.js";

let cluster, browser, first, second;

before(async () => {
  cluster = await startCluster([[], [], ["--ui=false"]]);
  [first, second] = cluster.members;
  browser = await startBrowser(cluster.members);
});

after(async () => {
  await browser?.stop();
  await cluster?.stop();
});

/** Headless Chromium never hides a page, so this pretends to. */
function setHidden(page, isHidden) {
  return page.evaluate((value) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  }, isHidden);
}

function untilNobodyWatches(member) {
  return until("the watch to end", async () => !(await member.call("introspection/watchers", {})).watchers);
}

test("the page is read-only without --ui-write, and absent with --ui=false", async (t) => {
  const since = await first.put("/fixed", "old");
  await first.put("/fixed", "new");
  const page = await browser.open(t, first, "#/keys?key=/fixed");
  await see(page, ".code", "new");
  await see(page, ".top", "read-only");
  assert.equal(await page.getByRole("button", { name: /Edit|Delete|Undo|New key/ }).count(), 0);
  await page.evaluate((hash) => (location.hash = hash), `#/changes?since=${since}`);
  await press(page, "Restore all…");
  assert.ok(await page.getByRole("button", { name: "Restore 1 key" }).isDisabled());
  assert.equal((await fetch(`http://${cluster.members[2].address}/ui/`)).status, 404);
});

test("no change is missed or repeated when the server is killed", async (t) => {
  const page = await browser.open(t, first, "#/live?prefix=/count/");
  await see(page, ".state", "Live");
  let written = 0;
  const write = () => second.put(`/count/${written++}`, "");
  const writeSome = async () => {
    for (let count = 0; count < 30; count++) await write();
  };

  await Promise.all([writeSome(), see(page, ".change", "/count/5").then(() => first.kill())]);
  await see(page, ".state", "Reconnecting");
  await writeSome();
  first.start();
  await Promise.all([writeSome(), see(page, ".state", "Live")]);
  await write();
  await see(page, ".change", `/count/${written - 1}`);

  // A put that was repeated during the election may have been applied twice, so history says what to expect.
  const { changes } = await second.call("history/changes", {
    key: btoa("/count/"),
    range_end: btoa("/count0"),
    start: { revision: 2 },
  });
  const expected = changes.map(({ version }) => version.kv.mod_revision);
  assert.ok(expected.length >= written);
  assert.deepEqual((await page.locator(".change .revision").allTextContents()).reverse(), expected);
  assert.equal(await page.locator(".gap:not(.end)").count(), 0);
});

test("a hidden page stops watching, and later reports what was compacted", async (t) => {
  const page = await browser.open(t, first, "#/live?prefix=/hidden/");
  await see(page, ".state", "Live");
  await setHidden(page, true);
  await untilNobodyWatches(first);
  await first.put("/hidden/lost", "");
  await first.put("/hidden/lost", "again");
  const revision = await first.put("/elsewhere", "");
  await first.call("kv/compaction", { revision, physical: true });
  await first.put("/hidden/kept", "");

  await setHidden(page, false);
  await see(page, ".gap", "compacted");
  await see(page, ".change", "/hidden/kept");
  await page.getByLabel("Filter by prefix").fill("/hidden/never/");
  await see(page, ".empty", new RegExp(`No changes since .*revision ${revision}`));
});

test("a flood is sampled without a watch, until it ends", async (t) => {
  const page = await browser.open(t, first);
  await see(page, ".state", "Live");
  let isFlooding = true;
  const flood = async () => {
    while (isFlooding)
      await first.putAll(Array.from({ length: 128 }, (_, index) => [`/flood/${index}`, "x".repeat(4096)]));
  };
  const flooding = flood();
  try {
    await see(page, ".notice", "this is a sample");
    await untilNobodyWatches(first);
    await see(page, ".gap", "Skipped");
  } finally {
    isFlooding = false;
    await flooding;
  }
  await see(page, ".state", "Live");
  await first.put("/calm", "again");
  await see(page, ".change", "/calm");
});

test("Watchers lists those of other members", async (t) => {
  const watch = second.gateway.stream("watch", { create_request: { key: btoa("/remote") } });
  await watch.next();
  t.after(() => watch.return());
  const page = await browser.open(t, first, "#/watchers");
  await see(page, "tbody tr", /\/remote.*node-2/);
  await see(page, "[aria-label=Watchers]", "on 3 members");
});

test("alarms and unreachable members are shown", async (t) => {
  const page = await browser.open(t, first);
  const memberID = (await second.call("maintenance/status", {})).header.member_id;
  await first.call("maintenance/alarm", { action: "ACTIVATE", alarm: "NOSPACE", memberID });
  await see(page, "[role=alert]", "NOSPACE on node-2");
  await see(await browser.open(t, first, "#/changes"), "main.changes [role=alert]", "NOSPACE on node-2");
  await cluster.members[2].kill();
  await see(page, ".members li", /node-3.*unreachable/);
  await page.getByRole("link", { name: "Cluster" }).click();
  await see(page, "tbody tr", /node-3.*unreachable/);
  await see(page, "tbody tr", /node-2.*of 8 GiB.*free/);
  await see(page, "[aria-label=Users]", "None");
  await page.getByRole("link", { name: "Watchers" }).click();
  await see(page, ".notice", "The watchers of node-3 are missing");
  await see(page, "[aria-label=Watchers]", /≥.*on 2 of 3 members/);
});
