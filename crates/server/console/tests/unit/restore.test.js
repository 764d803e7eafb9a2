import assert from "node:assert/strict";
import { test } from "node:test";

import { checkUndo, groupByAuthor, loadSpan, tallyFolders } from "../../ui/lib/changes.js";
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

test("a time after the server's is refused", async () => {
  const stamp = { revision: 7 };
  const store = { resolve: async () => ({ at: stamp, oldest: stamp, newest: stamp, nowMs: Date.UTC(2020, 0, 1, 12) }) };
  await assert.rejects(loadSpan(store, "2020-01-01 12:01Z", "now"), /in the future/);
  await assert.rejects(loadSpan(store, "5m", "2020-01-01 12:01Z"), /in the future/);
  assert.equal((await loadSpan(store, "2020-01-01 12:00Z", "now")).from, stamp);
});

test("an author's changes are grouped until a pause, whoever writes in between", () => {
  const writes = Object.entries({ 1: "a", 100: "a", 101: "b", 102: "a" });
  const differences = writes.map(([key, user]) => ({ key, last: { user, revision: Number(key), unixMs: key * 1000 } }));
  const keys = groupByAuthor(differences).map((group) => group.differences.map(({ key }) => key).join());
  assert.deepEqual(keys, ["102,100", "101", "1"]);
  assert.deepEqual(Object.fromEntries(tallyFolders(["/a/b/1", "/a/c/1", "/a/c/2"], "")), { "/a/b/": 1, "/a/c/": 2 });
});

/** Checks the undo of the group with the key "/b". The writes are `[revision, user, key, fields]`. */
async function checkWrites(rows, more = false) {
  const writes = rows.map(([revision, user, key, fields]) => ({
    revision,
    user,
    key,
    unixMs: revision * 1000,
    ...fields,
  }));
  const differences = [...new Map(writes.map((last) => [last.key, { key: last.key, last }])).values()];
  const groups = groupByAuthor(differences.filter(({ last }) => !last.lease));
  const group = groups.find(({ differences }) => differences.some(({ key }) => key === "/b"));
  const store = {
    resolve: async ({ unix_ms }) => ({ at: { revision: Math.floor(unix_ms / 1000) } }),
    changes: async (_, { start }) => ({
      changes: writes.filter(({ revision }) => revision >= start.revision),
      next: start,
      more,
    }),
  };
  const undo = { group, span: { from: { revision: 1 }, to: { revision: 999 } }, target: group.oldest.revision - 1 };
  const { kept, foreign, isComplete } = await checkUndo(store, [ALL_KEYS], undo);
  const names = (writes) => writes.map(({ key, revision }) => `${key}@${revision}`).join();
  return isComplete && [names(kept), names(foreign)];
}

test("an undo names the author's writes that stay, and those of others that go", async () => {
  const check = (text) =>
    checkWrites(
      text
        .split(",")
        .map((row) => row.split(" "))
        .map(([at, ...rest]) => [Number(at), ...rest]),
    );
  assert.deepEqual(await check("5 alice /b,100 bob /a,100 bob /b,101 alice /c,200 bob /d"), ["", ""]);
  assert.deepEqual(await check("100 bob /a,100 bob /b,200 alice /a"), ["/a@100", ""]);
  assert.deepEqual(await check("99 bob /a,100 bob /b,101 bob /c,200 alice /a,201 alice /c"), ["/a@99,/c@101", ""]);
  assert.deepEqual(await check("99 bob /b,100 bob /b"), ["/b@99", ""]);
  assert.deepEqual(await check("100 bob /a,101 alice /b,102 bob /b"), ["", "/b@101"]);
  // Without authors, only a transaction is known to belong together.
  assert.deepEqual(await check("100  /a,100  /x/y,101  /b,102  /b"), ["/x/y@100", "/b@101"]);
  assert.deepEqual(
    await checkWrites([
      [100, "bob", "/b"],
      [100, "bob", "/a", { lease: "7" }],
    ]),
    ["", ""],
  );
  assert.equal(await checkWrites([[100, "bob", "/b"]], true), false, "there are too many writes to check");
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
    applyRestore({ gateway: { call } }, { changes }, (done) => progress.push(done)),
    /space exceeded/,
  );
  assert.deepEqual(progress, [64, 128]);
});
