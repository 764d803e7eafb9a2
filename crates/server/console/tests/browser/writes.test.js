// Changing keys, and keys that try to break the page.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { fromText } from "../../ui/lib/bytes.js";
import { link } from "../../ui/lib/route.js";
import { press, see, startBrowser } from "./browser.js";
import { startCluster } from "./cluster.js";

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

/** Presses a button of the dialog, and waits until the page shows the resulting version as the newest one. */
async function confirm(page, name) {
  await page.getByRole("dialog").getByRole("button", { name }).click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
  const { revision } = (await member.call("maintenance/status", {})).header;
  await see(page, ".versions li:first-child [aria-current=true] .revision", revision);
}

test("a key is created, edited, deleted and brought back", async (t) => {
  const page = await browser.open(t, member, "#/keys");
  await press(page, "New key");
  await page.getByRole("textbox", { name: "Key" }).fill("/greeting");
  await page.getByRole("textbox", { name: "Value" }).fill("hello");
  await press(page, "Review");
  await confirm(page, "Create");

  await press(page, "Edit");
  await page.getByRole("textbox", { name: "Value" }).fill("grüß\ndich");
  await press(page, "Review");
  await confirm(page, "Save");
  assert.equal((await member.get("/greeting")).value, fromText("grüß\ndich"));

  await press(page, "Delete");
  await confirm(page, "Delete");
  assert.equal(await member.get("/greeting"), null);

  await press(page, "Undo");
  await see(page, "dialog .added", "dich");
  await confirm(page, "Undo");
  assert.equal((await member.get("/greeting")).value, fromText("grüß\ndich"));

  await page.locator(".versions button").last().click();
  await press(page, "Restore this version");
  await confirm(page, "Restore");
  assert.equal((await member.get("/greeting")).value, "hello");
});

test("the editor is loaded when it is needed, and warns if a valid document becomes invalid", async (t) => {
  const documents = [
    ["JSON", '{"replicas":6}', '{"replicas": 7,, oops', '{\n  "replicas": 7\n}', '{"replicas":7}'],
    ["YAML", "replicas: 6\n", "replicas: [7\n", "replicas: 7\n", "replicas: 7\n"],
  ];
  for (const [language, value] of documents) await member.put(`/${language}`, value);
  const page = await browser.open(t, member, "#/keys?prefix=/");
  await page.getByRole("treeitem", { name: "/JSON" }).waitFor();
  assert.equal(await page.evaluate(() => globalThis.jsyaml), undefined);
  for (const [language, , broken, good, saved] of documents) {
    await page.getByRole("treeitem", { name: `/${language}` }).click();
    await see(page, `.code.${language.toLowerCase()}`, "6");
    await press(page, "Edit");
    await see(page, ".editor .token.number", "6");
    await page.getByRole("textbox", { name: "Value" }).fill(broken);
    await page.keyboard.press("Escape");
    await press(page, "Review");
    await see(page, "dialog .notice", `no longer valid ${language}`);
    await see(page, "dialog button", "Save anyway");

    await press(page, "Back");
    await page.getByRole("textbox", { name: "Value" }).fill("  a");
    await page.keyboard.press("Enter");
    assert.equal(await page.getByRole("textbox", { name: "Value" }).inputValue(), "  a\n  ");
    await page.getByRole("textbox", { name: "Value" }).fill(good);
    await press(page, "Review");
    await see(page, "dialog .added mark", "7");
    await confirm(page, "Save");
    assert.equal((await member.get(`/${language}`)).value, saved);
  }
});

test("an edit keeps the lease and every byte", async (t) => {
  const { ID: lease } = await member.call("lease/grant", { TTL: 3600 });
  const value = "a\r\n\\x41\0\xff";
  await member.put("/binary", value, { lease });
  const page = await browser.open(t, member, "#/keys?key=/binary");
  await press(page, "Edit");
  await press(page, "Review");
  await confirm(page, "Save");
  assert.deepEqual(await member.get("/binary"), { value, lease });
});

test("hostile keys and values are shown as text", async (t) => {
  const markup = "<img src=x onerror=alert(1)><script>alert(1)<\\script>";
  const labels = new Map([
    [`!${markup}`, `!${markup.replace("\\", "\\\\")}`],
    ["!\0\n\xff\xfe", "!\\x00\\x0a\\xff\\xfe"],
    [fromText("!\u202egnp.exe"), "!\\xe2\\x80\\xaegnp.exe"],
    ["!#?&key=%41+ b", "!#?&key=%41+ b"],
    ["!__proto__", "!__proto__"],
  ]);
  const deep = `!${"/".repeat(5000)}`;
  await member.putAll([...labels.keys(), deep].map((key) => [key, markup + key]));
  await member.put("!large", `[${"1,".repeat(300_000)}1]`);

  const page = await browser.open(t, member, "#/live?prefix=!");
  for (const label of labels.values()) await see(page, ".change .key", label);
  await page.keyboard.press("3");
  await page.getByRole("tree").waitFor();
  await page.getByLabel("Filter by prefix").fill("!");
  for (const label of labels.values()) {
    await page.getByRole("treeitem", { name: label, exact: true }).click();
    await see(page, "h1", label);
    await see(page, ".code", "<img src=");
  }
  await page.getByRole("treeitem", { name: "!large" }).click();
  await see(page, ".code", "Show more");
  await page.evaluate((hash) => (location.hash = hash), link("keys", { key: deep }));
  await see(page, ".code", "<img src=");
  await press(page, "Edit");
  await see(page, ".editor", "<img src=");
  assert.equal(await page.locator("main img, main script").count(), 0);
});
