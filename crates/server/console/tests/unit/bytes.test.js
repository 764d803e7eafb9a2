import assert from "node:assert/strict";
import { test } from "node:test";

import { escapeBytes, fromText, toText, unescapeBytes } from "../../ui/lib/bytes.js";
import { link, parseRoute } from "../../ui/lib/route.js";

test("text stays readable, and everything invisible is escaped", () => {
  assert.equal(escapeBytes(fromText("/größe/日本 語")), "/größe/日本 語");
  assert.equal(escapeBytes("a\\b\t\n\x7f\xff"), "a\\\\b\\x09\\x0a\\x7f\\xff");
  assert.equal(escapeBytes(fromText("\ufeffa\u202e\u00a0")), "\\xef\\xbb\\xbfa\\xe2\\x80\\xae\\xc2\\xa0");
  assert.equal(escapeBytes("\xed\xa0\x80"), "\\xed\\xa0\\x80", "a surrogate is not UTF-8");
  assert.equal(toText("\xc3"), null);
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
