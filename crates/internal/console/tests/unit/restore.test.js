import assert from "node:assert/strict";
import { test } from "node:test";

import { groupByAuthor, loadSpan, tallyFolders } from "../../ui/lib/changes.js";
import { CallError } from "../../ui/lib/gateway.js";
import { parseMoment } from "../../ui/lib/moment.js";
import { acrossRanges, ALL_KEYS, prefixRange } from "../../ui/lib/ranges.js";
import { applyRestore, planRestore } from "../../ui/lib/restore.js";

test("moments are written as for stentorctl", () => {
  const today = new Date(2026, 11, 24, 23, 50).getTime();
  const parse = (text) => parseMoment(text, today);
  assert.deepEqual(["now", "12", "1h30m"].map(parse), [{}, { revision: 12 }, { ago_ms: 5_400_000 }]);
  assert.equal(parse("9:30").unix_ms, new Date(2026, 11, 24, 9, 30).getTime());
  assert.equal(parse("2026-01-02 03:04:05Z").unix_ms, Date.UTC(2026, 0, 2, 3, 4, 5));
  for (const text of ["", "0", "-5m", "10x", "25:61"]) assert.throws(() => parse(text), /not a moment/);
});

test("an uncertain time is doubted", async () => {
  const stamp = { revision: 7 };
  const store = { resolve: async (at) => ({ at: stamp, oldest: stamp, newest: stamp, isReliable: !at.ago_ms }) };
  assert.equal((await loadSpan(store, "5m", "now")).doubt, "unreliable");
  assert.equal((await loadSpan(store, "7", "now")).doubt, null);
});

test("an author's changes are grouped until a pause, whoever writes in between", () => {
  const writes = Object.entries({ 1: "a", 100: "a", 101: "b", 102: "a" });
  const differences = writes.map(([key, user]) => ({ key, last: { user, revision: Number(key), unixMs: key * 1000 } }));
  const keys = groupByAuthor(differences).map((group) => group.differences.map(({ key }) => key).join());
  assert.deepEqual(keys, ["102,100", "101", "1"]);
  assert.deepEqual(Object.fromEntries(tallyFolders(["/a/b/1", "/a/c/1", "/a/c/2"], "")), { "/a/b/": 1, "/a/c/": 2 });
});

test("pages continue in the next range", async () => {
  const read = acrossRanges(["a", "c"].map(prefixRange), async ({ key }) => ({ next: key === "a" ? "a5" : "" }));
  const pages = await Promise.all(["", "a5", "c"].map((start) => read(start)));
  assert.deepEqual(
    pages.map(({ next }) => next),
    ["a5", "c", ""],
  );
});

test("a plan skips keys with a lease, and those that the user may not write", async () => {
  const store = {
    resolve: async () => ({ newest: { revision: 9 } }),
    diff: async ({ key }) => ({ items: [{ key, after: { lease: key === "a2" ? "7" : null } }], next: "" }),
  };
  const plan = await planRestore(store, { readable: [ALL_KEYS], writable: [prefixRange("a")] }, ["a1", "a2", "b"], 5);
  assert.deepEqual(
    [plan.changes, plan.leased, plan.forbidden].map(([{ key }]) => key),
    ["a1", "a2", "b"],
  );
});

test("transactions shrink to what the server accepts, and a failure ends the restore", async () => {
  const changes = Array.from({ length: 300 }, (_, index) => ({ key: String(index), before: { revision: 2 } }));
  const progress = [];
  async function call(_path, { success }) {
    if (success.length > 100) throw new CallError(3, "etcdserver: too many operations in txn request");
    if (progress.length === 2) throw new CallError(8, "etcdserver: mvcc: database space exceeded");
    return { succeeded: true, header: { revision: 3 } };
  }
  await assert.rejects(
    applyRestore({ call }, changes, (done) => progress.push(done)),
    /space exceeded/,
  );
  assert.deepEqual(progress, [64, 128]);
});
