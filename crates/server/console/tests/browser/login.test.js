// Logging in, and what users with few permissions see.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { prefixRange, toWire } from "../../ui/lib/ranges.js";
import { findViolations, loseNextReply, press, see, startBrowser } from "./browser.js";
import { startCluster } from "./cluster.js";

let cluster, browser, member;

before(async () => {
  cluster = await startCluster([({ directory }) => ["--ui-write", `--audit-log=${directory}/audit.log`]]);
  [member] = cluster.members;
  browser = await startBrowser(cluster.members);

  await member.putAll(
    ["/app/a", "/motd", "/secret/a", "/shard/3", "/shard/7", "/shared/a"].map((key) => [key, `at ${key}`]),
  );
  for (const name of ["root", "ada"]) {
    await member.call("auth/role/add", { name });
    await member.call("auth/user/add", { name, password: `${name}'s password` });
    await member.call("auth/user/grant", { user: name, role: name });
  }
  const grant = (permType, range) =>
    member.call("auth/role/grant", { name: "ada", perm: { permType, ...toWire(range) } });
  await grant("READWRITE", prefixRange("/app/"));
  await grant("READ", prefixRange("/shared/"));
  await grant("READ", { key: "/motd", end: "/motd\0" });
  await grant("READ", { key: "/shard/0", end: "/shard/5" });
  await grant("WRITE", prefixRange("/secret/"));
  await member.call("auth/enable", {});
  await member.gateway.logIn("root", "root's password");
});

after(async () => {
  await browser?.stop();
  await cluster?.stop();
});

async function logIn(page, user, password = `${user}'s password`) {
  await page.getByLabel("User").fill(user);
  await page.getByLabel("Password").fill(password);
  await press(page, "Log in");
}

test("a login leads to the linked view, and lasts until the user logs out", async (t) => {
  const page = await browser.open(t, member, "#/usage");
  await logIn(page, "root", "wrong");
  await see(page, "[role=alert]", "Authentication failed");
  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    assert.deepEqual(await findViolations(page), []);
  }
  await logIn(page, "root");
  await see(page, "tbody", "/secret/");
  await page.reload();
  await see(page, "tbody", "/secret/");
  await page.getByRole("button", { name: "Log out" }).click();
  await see(page, "h1", "Log in");
});

test("a user sees what their roles may read", async (t) => {
  const page = await browser.open(t, member);
  await logIn(page, "ada");
  await see(page, ".change", "/app/a");
  await page.getByLabel("Keys that you may read").selectOption({ label: "/shared/*" });
  await see(page, ".change", "/shared/a");

  await page.getByRole("link", { name: "Keys", exact: true }).click();
  const expected = ["/app/*", "a", "/motd", "/shard/0 … /shard/5", "/shard/3", "/shared/*", "a"];
  await page
    .getByRole("treeitem")
    .nth(expected.length - 1)
    .waitFor();
  assert.deepEqual(await page.getByRole("treeitem").allTextContents(), expected);
  await page.getByRole("treeitem", { name: "/motd" }).click();
  await see(page, ".code", "at /motd");
  assert.equal(await page.getByRole("button", { name: "Edit" }).count(), 0);
  await page.getByRole("treeitem", { name: "a", exact: true }).first().click();
  await page.getByRole("button", { name: "Edit" }).waitFor();

  await page.evaluate(() => (location.hash = "#/keys?key=/secret/a"));
  await see(page, "[role=alert]", "Permission denied");
  await page.evaluate(() => (location.hash = "#/keys?find=/a"));
  await see(page, ".footnote", /2 found in .* that you may read/);
  await page.getByRole("link", { name: "Changes" }).click();
  await see(page, ".comparison h1", /^4 keys/);
  await page.getByRole("link", { name: "Cluster" }).click();
  await see(page, "[aria-label='Your roles']", "/shared/*");
  await page.getByRole("link", { name: "Watchers" }).click();
  await see(page, "main", "needs the role root");
});

test("Watchers shows the user, and claims only that events were sent", async (t) => {
  const watch = member.gateway.stream("watch", { create_request: { key: btoa("/motd") } });
  await watch.next();
  t.after(() => watch.return());
  const page = await browser.open(t, member, "#/watchers?client=root");
  await logIn(page, "root");
  await see(page, "tbody tr", /\/motd.*root.*all sent/);
  await see(page, ".footnote", "not what a client has read");
});

test("an undo warns if it takes back less or more than the author has done", async (t) => {
  const since = await member.put("/app/mixed/start", "");
  async function put(user, key) {
    await member.gateway.logIn(user, `${user}'s password`);
    return member.put(`/app/mixed/${key}`, user);
  }
  const overwritten = await put("ada", "a");
  await put("ada", "b");
  const between = await put("root", "c");
  await put("ada", "c");
  await put("root", "a");
  const page = await browser.open(t, member, `#/changes?prefix=/app/mixed/&since=${since}`);
  await logIn(page, "ada");
  await press(page.locator(".group", { hasText: "ada changed 2 keys" }), "Undo…");
  const kept = `undo 1 write that ada made at about the same time: /app/mixed/a (ada, revision ${overwritten})`;
  await see(page, "dialog .notice", kept);
  await see(page, "dialog .notice", `reverts 1 write by someone else: /app/mixed/c (root, revision ${between})`);

  // It takes no permission beyond the keys that it writes.
  await press(page, "Restore 2 keys, deleting 2");
  await see(page, ".notice", "Restored 2 keys");
  assert.equal(await member.get("/app/mixed/b"), null);
});

/** Invalidates ada's tokens. */
const endLogin = () => member.call("auth/user/changepw", { name: "ada", password: "ada's password" });

/** Edits a key as ada, in a page that has forgotten her password, and so can't log in again by itself. */
async function startEdit(t, key, text) {
  await member.put(key, "first");
  const page = await browser.open(t, member, `#/keys?key=${key}`);
  await logIn(page, "ada");
  await see(page, ".code", "first");
  await page.reload();
  await press(page, "Edit");
  await page.getByRole("textbox", { name: "Value" }).fill(text);
  return page;
}

const stored = (page) => page.evaluate(() => JSON.stringify([{ ...sessionStorage }, { ...localStorage }]));

test("an edit survives the end of the login, also during a conflict", async (t) => {
  const page = await startEdit(t, "/app/expiring", "mine");
  await endLogin();
  await see(page, ".login", "Log in as ada to go on");
  await logIn(page, "ada");
  await member.put("/app/expiring", "theirs");
  await press(page, "Review");
  await press(page, "Save");
  await see(page, "dialog [role=alert]", "by root");

  await endLogin();
  await page.reload();
  await logIn(page, "ada");
  await see(page, ".theirs", "theirs");
  await press(page, "Overwrite their version");
  await see(page, ".viewer .code", "mine");
  assert.doesNotMatch(await stored(page), /mine/);
});

test("a save is found after its reply was lost and the login has ended", async (t) => {
  const page = await startEdit(t, "/app/twice", "mine");
  await loseNextReply(page, member, () => member.put("/app/twice", "later").then(endLogin));
  await press(page, "Review");
  await press(page, "Save");
  await logIn(page, "ada");
  await see(page, ".viewer .code", "mine");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  assert.equal(await page.locator(".versions button").count(), 3);
});

test("another user's login discards an edit", async (t) => {
  const page = await startEdit(t, "/app/private", "hunter2");
  assert.match(await stored(page), /hunter2/);
  await endLogin();
  await logIn(page, "root");
  await see(page, ".code", "first");
  assert.equal(await page.getByRole("dialog").count(), 0);
  assert.doesNotMatch(await stored(page), /hunter2/);
});

test("the page logs in again when a restart has invalidated its token", async (t) => {
  const page = await browser.open(t, member);
  await logIn(page, "ada");
  await see(page, ".state", "Live");
  await member.kill();
  member.start();
  await member.put("/app/after-restart", "");
  await see(page, ".change", "/app/after-restart");
});
