import assert from "node:assert/strict";
import { test } from "node:test";

import { ALL_KEYS, describe, fromWire, merge, prefixRange, toWire, within } from "../../ui/lib/ranges.js";

const range = (key, end) => ({ key, end });

test("a prefix ends where its last byte below 0xff is increased", () => {
  assert.deepEqual(["a/", "a\xff", "\xff", ""].map(prefixRange), [
    range("a/", "a0"),
    range("a\xff", "b"),
    range("\xff", null),
    ALL_KEYS,
  ]);
});

test("ranges survive the protocol", () => {
  for (const each of [ALL_KEYS, range("a", "a\0"), range("a", "c"), range("a", null)]) {
    assert.deepEqual(fromWire(toWire(each)), each);
  }
});

test("ranges that overlap or touch are merged", () => {
  const ranges = [
    range("x", null),
    range("b", "c"),
    range("a", "b"),
    range("e", "h"),
    range("f", "g"),
    range("y", "z"),
  ];
  assert.deepEqual(merge(ranges), [range("a", "c"), range("e", "h"), range("x", null)]);
});

test("ranges are cut to a prefix", () => {
  assert.deepEqual(within([ALL_KEYS], "a"), [range("a", "b")]);
  assert.deepEqual(within([range("a", "b1"), range("b5", null)], "b"), [range("b", "b1"), range("b5", "c")]);
  assert.deepEqual(within([range("a", "b")], "b"), []);
});

test("ranges are described by their kind", () => {
  const ranges = [ALL_KEYS, prefixRange("a/"), range("a", "a\0"), range("a", "k"), range("a", null)];
  assert.deepEqual(ranges.map(describe), ["all keys", "a/*", "a", "a … k", "a …"]);
});
