// Text is shown and edited as text, and anything else is uploaded.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { fromText } from "../../ui/lib/bytes.js";
import { link } from "../../ui/lib/route.js";
import { press, screenshot, see, startBrowser } from "./browser.js";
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

/**
 * @param {Page} page
 * @param {string} key
 * @param {string} [button]
 * @returns {Promise<string>} the key's value after the open edit is saved
 */
async function save(page, key, button = "Save") {
  await press(page, "Review");
  await press(page, button);
  await page.getByRole("dialog").waitFor({ state: "detached" });
  const { revision } = (await member.call("maintenance/status", {})).header;
  await see(page, ".versions li:first-child [aria-current=true] .revision", revision);
  return (await member.get(key)).value;
}

/**
 * @param {Page} page
 * @param {string} text is copied as it is, and pasted into the editor
 */
async function paste(page, text) {
  await editor(page).focus();
  await page.evaluate((text) => {
    function fill(event) {
      event.clipboardData.setData("text/plain", text);
      event.preventDefault();
    }
    document.addEventListener("copy", fill, { once: true });
    document.execCommand("copy");
  }, text);
  await page.keyboard.press("ControlOrMeta+v");
}

/**
 * @param {Page} page
 * @param {string} bytes
 */
async function upload(page, bytes) {
  const [chooser] = await Promise.all([page.waitForEvent("filechooser"), press(page, "Upload a file…")]);
  await chooser.setFiles({ name: "file", mimeType: "application/octet-stream", buffer: Buffer.from(bytes, "latin1") });
}

test("text is shown as text, and what may deceive stays recognisable", async (t) => {
  const lines = ["❤️ 👩‍💻 1️⃣", "10\u00a0km\t\\x41", "می\u200cخواهم क्\u200dष"];
  const key = fromText("/shown/❤️\u00a0\u200b");
  await member.put(key, fromText(`\ufeff${lines.join("\r\n")}\r\nad\u200bmin \u202egnp.exe`));
  const page = await browser.open(t, member, link("keys", { key }));
  await see(page, ".code .note", "CRLF line ends, byte order mark");
  const escaped = "ad\\xe2\\x80\\x8bmin \\xe2\\x80\\xaegnp.exe";
  assert.deepEqual(await page.locator(".line code").allTextContents(), [...lines, escaped]);
  assert.equal(await page.locator(".code .space").getAttribute("title"), "U+00A0");
  assert.equal(await page.locator("h1 .key").textContent(), "/shown/❤️\\xc2\\xa0\\xe2\\x80\\x8b");
  await screenshot(page, "text");

  await press(page, "Edit");
  await see(page, "dialog .notice", "2 invisible characters, the first of which is U+200B in line 4");
  await screenshot(page, "text-editor");
});

test("an edit changes only what was typed", async (t) => {
  const values = {
    crlf: "a\u00a0 \r\n\tb\\\\ ❤️\r\n",
    cr: "a\rb",
    mixed: "\ufeffa\r\nb\nc\rd\r\n",
    large: `a\r\n${"line\r\n".repeat(12_000)}`,
  };
  const page = await browser.open(t, member, "#/keys");
  for (const [name, text] of Object.entries(values)) {
    const key = `/typed/${name}`;
    await member.put(key, fromText(text));
    await page.evaluate((hash) => (location.hash = hash), link("keys", { key }));
    await see(page, "h1", key);
    await press(page, "Edit");
    assert.equal(await editor(page).inputValue(), text.replace("\ufeff", "").replace(/\r\n?/g, "\n"));
    assert.equal(await save(page, key), fromText(text));

    await press(page, "Edit");
    await editor(page).press("ControlOrMeta+Home");
    await page.keyboard.press("ArrowRight");
    await page.keyboard.type(" \\\\\\x41\n");
    assert.equal(await save(page, key), fromText(text.replace("a", `a \\\\\\x41${name === "cr" ? "\r" : "\r\n"}`)));
  }
});

test("a new key keeps pasted line ends, an old one keeps its own, and the user can choose others", async (t) => {
  const page = await browser.open(t, member, "#/keys?prefix=/pasted");
  await press(page, "New key");
  await paste(page, "a\r\nb\nc\r\n");
  assert.equal(await save(page, "/pasted", "Create"), "a\r\nb\nc\r\n");
  await see(page, ".code .note", "mixed line ends");
  assert.deepEqual(await page.locator("[data-end=CRLF]").allTextContents(), ["a", "c"]);
  await screenshot(page, "text-mixed");

  await press(page, "Edit");
  await page.getByLabel("Line ends").selectOption("LF");
  await press(page, "Review");
  await see(page, "dialog .note", "mixed line ends → plain text");
  await press(page, "Back");
  assert.equal(await save(page, "/pasted"), "a\nb\nc\n");

  await press(page, "Edit");
  await editor(page).selectText();
  await paste(page, "d\r\ne");
  assert.equal(await save(page, "/pasted"), "d\ne");
});

test("a file is uploaded byte for byte, and can be edited if it is text", async (t) => {
  const binary = String.fromCharCode(...Array(256).keys());
  const page = await browser.open(t, member, "#/keys?prefix=/uploaded");
  await press(page, "New key");
  await upload(page, binary);
  await see(page, "dialog", "Binary value of 256 B");
  await screenshot(page, "binary-editor");
  await page.reload();
  assert.equal(await save(page, "/uploaded", "Create"), binary);

  await press(page, "Edit");
  await press(page, "Type a text");
  await editor(page).fill("replaced by the file");
  await upload(page, "\xef\xbb\xbfa\r\nb\n");
  await see(page, ".validity", "byte order mark");
  assert.equal(await editor(page).inputValue(), "a\nb\n");
  assert.equal(await save(page, "/uploaded"), "\xef\xbb\xbfa\r\nb\n");
});
