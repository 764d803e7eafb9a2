import assert from "node:assert/strict";
import { test } from "node:test";

import { escapeBytes, fromText, reveal, toText, unescapeBytes } from "../../ui/lib/bytes.js";
import { link, parseRoute } from "../../ui/lib/route.js";

test("text stays readable, and everything invisible is escaped", () => {
  assert.equal(escapeBytes(fromText("/größe/日本 語")), "/größe/日本 語");
  assert.equal(escapeBytes("a\\b\t\n\x7f\xff"), "a\\\\b\\x09\\x0a\\x7f\\xff");
  assert.equal(escapeBytes(fromText("\ufeffa\u202e\u00a0")), "\\xef\\xbb\\xbfa\\xe2\\x80\\xae\\xc2\\xa0");
  assert.equal(escapeBytes("\xed\xa0\x80"), "\\xed\\xa0\\x80", "a surrogate is not UTF-8");
  assert.equal(toText("\xc3"), null);
});

const IN_KEYS_AND_VALUES = ["❤️", "👩‍💻", "👨‍👩‍👧", "🏳️‍🌈", "🧑🏽‍🚀", "1️⃣", "🏴󠁧󠁢󠁳󠁣󠁴󠁿", "می\u200cخواهم", "क्\u200dष", "ශ්\u200dරී"];
const ONLY_IN_VALUES = [
  "1\u00a0km",
  "a\u202f!",
  "日\u3000本",
  "a\tb",
  "葛\u{e0100}",
  "☺\ufe0e",
  "PDF\u200cها",
  "ไทย\u200bไทย",
  "שלום!\u200f",
  "ᠠ\u180b",
  "\ue0a0",
];
const NOWHERE = [
  "a\u202eb",
  "ש\u2066",
  "a\u200bb",
  "a\u200db",
  "a\u200eb",
  "a\ufe0f",
  "1\ufe0f",
  "❤\ufe0f\ufe0f",
  "a\u00adb",
  "a\ufeff",
  "\u3164",
  "\x1b[0m",
  "\u0085",
  "a\u2028b",
  "🏴\u{e0061}\u{e007f}",
  "ب\u200c\u200c\u200cب",
];

test("invisible characters stay where they belong to the text, and keys allow fewer of them", () => {
  const isShown = (text) => [escapeBytes(fromText(text)) === text, reveal(text) === text];
  for (const text of IN_KEYS_AND_VALUES) assert.deepEqual(isShown(text), [true, true], text);
  for (const text of ONLY_IN_VALUES) assert.deepEqual(isShown(text), [false, true], text);
  for (const text of NOWHERE) assert.deepEqual(isShown(text), [false, false], text);

  for (const key of [...IN_KEYS_AND_VALUES, ...ONLY_IN_VALUES, ...NOWHERE].map(fromText)) {
    assert.equal(unescapeBytes(escapeBytes(`\xff${key}\\`)), `\xff${key}\\`);
  }
});

test("escapes can be reversed for all pairs of bytes", () => {
  for (let pair = 0; pair < 0x10000; pair++) {
    const bytes = `${String.fromCharCode(pair >> 8, pair & 0xff)}x41`;
    assert.equal(unescapeBytes(escapeBytes(bytes)), bytes);
  }
});

test("any key survives a link", () => {
  const params = { key: String.fromCharCode(...Array(256).keys()), at: 7, show: "diff" };
  assert.deepEqual(parseRoute(new URL(link("keys", params), "http://host").hash), { view: "keys", params });
  assert.equal(link("keys", { key: "/a/b", at: null }), "#/keys?key=/a/b");
});

test("invalid revisions in a link are ignored", () => {
  assert.deepEqual(parseRoute("#/keys?at=-1&rev=x&base=1e9").params, {});
  assert.deepEqual(parseRoute("#/keys?at=1800000000000001&rev=9007199254740993").params, { at: 1800000000000001 });
  assert.deepEqual(parseRoute(""), { view: "", params: {} });
});
