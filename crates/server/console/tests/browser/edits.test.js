// An edit survives navigation, conflicts and lost replies. The tests of logins have those that end with the login.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { forward, loseNextReply, press, screenshot, see, startBrowser } from "./browser.js";
import { startCluster } from "./cluster.js";

/** @typedef {import("playwright-core").Page} Page */

let cluster, browser, member;

before(async () => {
  cluster = await startCluster([["--ui-write"]]);
  [member] = cluster.members;
  browser = await startBrowser(cluster.members);
});

after(async () => {
  await browser?.stop();
  await cluster?.stop();
});

/** @param {Page} page */
const editor = (page) => page.getByRole("textbox", { name: "Value" });
/** @param {Page} page */
const untilClosed = (page) => page.getByRole("dialog").waitFor({ state: "detached" });

/**
 * Comes from Live, and changes a key from "first" to "mine" in the editor.
 *
 * @param {import("node:test").TestContext} t
 * @param {string} key
 * @param {object} [fields] of the key's first put
 * @returns {Promise<Page>}
 */
async function startEdit(t, key, fields) {
  await member.put(key, "first", fields);
  const page = await browser.open(t, member, "#/live");
  await page.evaluate((hash) => (location.hash = hash), `#/keys?key=${key}`);
  await press(page, "Edit");
  await editor(page).fill("mine");
  return page;
}

/** @param {Page} page */
async function save(page) {
  await press(page, "Review");
  await press(page, "Save");
}

/**
 * @param {string} key
 * @returns {Promise<string[]>} all of its values, oldest first
 */
async function history(key) {
  const { versions } = await member.call("history/versions", { key: btoa(key) });
  return versions.map(({ kv }) => atob(kv.value ?? "")).reverse();
}

test("an edit survives Back and a reload, and stays in its tab", async (t) => {
  const page = await startEdit(t, "/kept");
  await page.goBack();
  await see(page, "nav [aria-current]", "Live");
  assert.equal(await editor(page).inputValue(), "mine");
  await page.reload();
  assert.equal(await editor(page).inputValue(), "mine");

  const other = await page.context().newPage();
  await other.goto(new URL("#/keys?key=/kept", page.url()).href);
  await press(other, "Edit");
  assert.equal(await editor(other).inputValue(), "first");
  await other.close();

  await save(page);
  await see(page, ".viewer .code", "mine");
  assert.deepEqual(await history("/kept"), ["first", "mine"]);
});

test("Cancel discards an edit for good, and Back closes an editor in which nothing was typed", async (t) => {
  const page = await startEdit(t, "/cancelled");
  await page.reload();
  await press(page, "Cancel");
  await page.reload();
  await press(page, "Edit");
  assert.equal(await editor(page).inputValue(), "first");
  await page.goBack();
  await untilClosed(page);
});

test("a conflict shows the other version, and overwrites only what the user has seen", async (t) => {
  const page = await startEdit(t, "/contested");
  const revision = await member.put("/contested", "theirs");
  await save(page);
  await see(page, "dialog [role=alert]", `written at revision ${revision}`);
  await see(page, ".theirs .added", "theirs");

  await press(page, "Back");
  await press(page, "Their value");
  await see(page, ".theirs [aria-label=Value]", "theirs");
  assert.equal(await editor(page).inputValue(), "mine");
  await editor(page).fill("both");
  await screenshot(page, "conflict-editor");

  await member.put("/contested", "again");
  await press(page, "Review");
  await press(page, "Overwrite their version");
  await see(page, ".theirs", "again");
  await press(page, "Overwrite their version");
  await untilClosed(page);
  assert.deepEqual(await history("/contested"), ["first", "theirs", "again", "both"]);
});

test("an edit can be saved after its key has expired, and says that the lease is gone", async (t) => {
  const { ID } = await member.call("lease/grant", { TTL: 3600 });
  const page = await startEdit(t, "/expired", { lease: ID });
  await member.call("lease/revoke", { ID });
  await save(page);
  await see(page, "dialog [role=alert]", /was deleted at revision.*won't expire/s);
  await press(page, "Save anyway");
  await untilClosed(page);
  assert.deepEqual(await member.get("/expired"), { value: "mine", lease: undefined });
});

test("a new key that exists already can get another name", async (t) => {
  await member.put("/taken", "theirs");
  const page = await browser.open(t, member, "#/keys?prefix=/taken");
  await press(page, "New key");
  await editor(page).fill("mine");
  await press(page, "Review");
  await press(page, "Create");
  await see(page, ".theirs", "theirs");
  await press(page, "Back");
  await page.getByRole("textbox", { name: "Key" }).fill("/taken-not");
  await press(page, "Review");
  await press(page, "Create");
  await untilClosed(page);
  assert.deepEqual([await history("/taken"), await history("/taken-not")], [["theirs"], ["mine"]]);
});

test("a save whose reply is lost is found, even if it was overwritten since", async (t) => {
  const page = await startEdit(t, "/lost");
  await loseNextReply(page, member, () => member.put("/lost", "later"));
  await save(page);
  await untilClosed(page);
  await see(page, ".viewer .code", "mine");
  assert.deepEqual(await history("/lost"), ["first", "mine", "later"]);
});

test("a deletion that was sent twice is no conflict", async (t) => {
  await member.put("/repeated", "first");
  const page = await browser.open(t, member, "#/keys?key=/repeated");
  await page.route("**/v3/kv/txn", (route) => forward(route, member).then(() => route.continue()));
  await press(page, "Delete");
  await press(page.getByRole("dialog"), "Delete");
  await untilClosed(page);
  assert.deepEqual(await history("/repeated"), ["first", ""]);
});

test("a save that hasn't arrived is not reported as made, and can be repeated", async (t) => {
  const page = await startEdit(t, "/unsent");
  await page.route("**/v3/kv/txn", (route) => route.abort(), { times: 1 });
  await save(page);
  await see(page, "dialog .notice", "the key is unchanged so far");
  await screenshot(page, "unanswered");
  await press(page, "Save");
  await untilClosed(page);
  assert.deepEqual(await history("/unsent"), ["first", "mine"]);
});

test("a save that arrives late is noticed, also after a reload", async (t) => {
  const page = await startEdit(t, "/late");
  const held = Promise.withResolvers();
  await page.route("**/v3/kv/txn", (route) => route.abort().then(() => held.resolve(route)));
  await save(page);
  const route = await held.promise;
  await page.reload();
  await see(page, "dialog .notice", "the key is unchanged so far");
  await forward(route, member);
  await untilClosed(page);
  assert.deepEqual(await history("/late"), ["first", "mine"]);
});

test("if history is gone after a lost reply, the page says that it can't tell", async (t) => {
  const page = await startEdit(t, "/compacted");
  await loseNextReply(page, member, async () => {
    await member.put("/compacted", "later");
    await member.call("kv/compaction", { revision: await member.put("/elsewhere", ""), physical: true });
  });
  await save(page);
  await see(page, "dialog [role=alert]", "can't tell whether your change was made");
  await see(page, ".theirs", "later");
});
