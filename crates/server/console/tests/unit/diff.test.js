import assert from "node:assert/strict";
import { test } from "node:test";

import { diffLines, diffValues } from "../../ui/lib/diff.js";

const SIGNS = { same: " ", added: "+", removed: "-" };
const show = (rows) => rows.map(({ type, text, lines }) => (type === "folded" ? lines : SIGNS[type] + text));

test("JSON is compared by its indented lines", () => {
  const { format, rows } = diffValues('{"a":1,"b":"old name"}', '{"a": 1, "b": "new name"}');
  assert.equal(format, "json");
  assert.deepEqual(show(rows), [" {", '   "a": 1,', '-  "b": "old name"', '+  "b": "new name"', " }"]);
  assert.equal(rows[3].text.slice(...rows[3].changed), "new");
  assert.deepEqual(
    rows.map(({ after }) => after),
    [1, 2, null, 3, 4],
  );
});

test("a difference that one format hides is shown in the next", () => {
  assert.equal(diffValues('{"a":1}', '{"a": 1}').format, "text");
  assert.equal(diffValues("\x7f", "\\x7f").format, "hex");
  assert.deepEqual(diffValues("same", "same").rows, []);
});

test("a change marks whole emoji", () => {
  const [, added] = diffLines(["by 👩‍💻."], ["by 👩‍🚀."]);
  assert.equal(added.text.slice(...added.changed), "👩‍🚀");
});

test("a missing key has no lines", () => {
  assert.deepEqual(show(diffValues(null, "a\nb").rows), ["+a", "+b"]);
  assert.deepEqual(show(diffValues("a", null).rows), ["-a"]);
});

test("lines far from a change are folded", () => {
  const lines = (middle) => [..."abcdef", middle, ..."uvwxyz"].join("\n");
  assert.deepEqual(show(diffValues(lines("1"), lines("2")).rows), [
    2,
    " c",
    " d",
    " e",
    " f",
    "-1",
    "+2",
    " u",
    " v",
    " w",
    " x",
    2,
  ]);
});

test("values with too many differences are replaced entirely", () => {
  const lines = (name) => ["same", ...Array.from({ length: 5000 }, (_, index) => name + index)];
  const rows = diffLines(lines("a"), lines("b"));
  assert.deepEqual([rows.length, rows[0].type, rows.at(-1).type], [10_002, "removed", "added"]);
});
