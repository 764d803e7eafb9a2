// The page of a relay.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { see, startBrowser } from "./browser.js";
import { startCluster, startRelay } from "./cluster.js";

let cluster, source, relays, browser;

before(async () => {
  cluster = await startCluster([[]]);
  [source] = cluster.members;
  // The same peer URL gives a relay the ID of its source.
  const [{ peerURLs }] = (await source.call("cluster/member/list", {})).members;
  const sameId = [`--initial-advertise-peer-urls=${peerURLs[0]}`];
  relays = await Promise.all([startRelay("relay", source), startRelay("twin", source, sameId)]);
  browser = await startBrowser([source, ...relays]);
});

after(async () => {
  await browser?.stop();
  for (const relay of relays ?? []) await relay.kill();
  await cluster?.stop();
});

test("a relay says which figures are its own, and which are its source's", async (t) => {
  for (const relay of relays) {
    const page = await browser.open(t, relay);
    await see(page, ".members", /Members of the source.*node-1/s);
    await see(page, ".stat h2", "Storage of this relay");
    assert.equal(await page.locator(".badge.self").count(), 0);
    await page.getByRole("link", { name: "Cluster" }).click();
    await see(page, "h1", "Members of the source");
  }
  const page = await browser.open(t, source);
  await see(page, ".members", "node-1");
  assert.doesNotMatch(await page.locator(".overview").textContent(), /relay|source/);
});
