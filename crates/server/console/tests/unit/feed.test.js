import assert from "node:assert/strict";
import { test } from "node:test";

import { Feed } from "../../ui/lib/feed.js";
import { CallError, Code } from "../../ui/lib/gateway.js";
import { ALL_KEYS } from "../../ui/lib/ranges.js";

/** A store with one change in each revision. Time passes only while the feed waits, and each wait runs one step. */
class World {
  oldest = 1;
  newest = 1;
  hasHistory = true;
  /** Thrown by all calls, if set. */
  error = null;
  /** What the feed has reported: runs of revisions as "2-5", gaps, and states. */
  log = [];
  #nowMs = 0;
  #steps;
  #controller;

  feed = new Feed(
    this,
    ALL_KEYS,
    {
      start: (oldest) => (this.start = oldest),
      changes: (changes) => this.log.push(`${changes[0].revision}-${changes.at(-1).revision}`),
      gap: ({ reason, from, to }) => this.log.push(`${reason} ${from}-${to}`),
      state: (state) => this.log.push(state),
    },
    { now: () => this.#nowMs, sleep: async (ms) => this.#step(ms) },
  );

  /** Runs the feed until it has waited once for each step, which is a function or a number of new revisions. */
  async run(...steps) {
    [this.#steps, this.#controller, this.log] = [steps, new AbortController(), []];
    await this.feed.run(this.#controller.signal);
    return this.log;
  }

  #step(ms) {
    this.#nowMs += ms;
    const step = this.#steps.shift();
    if (step === undefined) this.#controller.abort();
    else if (typeof step === "number") this.newest += step;
    else step();
  }

  #check() {
    this.#controller.signal.throwIfAborted();
    if (this.error) throw this.error;
  }

  #between(from, to) {
    return Array.from({ length: to - from + 1 }, (_, index) => ({ revision: from + index, size: 0 }));
  }

  async revision() {
    return this.newest;
  }

  async resolve() {
    this.#check();
    if (!this.hasHistory) throw new CallError(Code.UNIMPLEMENTED, "unknown service");
    return { oldest: { revision: this.oldest }, newest: { revision: this.newest }, nowMs: this.#nowMs };
  }

  async changes(_range, { start: { revision }, limit }) {
    assert.ok(revision > this.oldest && revision <= this.newest + 1);
    const last = Math.min(revision + limit - 1, this.newest);
    return { changes: this.#between(revision, last), next: { revision: last + 1, sub: 0 }, more: last < this.newest };
  }

  async latest(_range, { limit }) {
    const first = Math.max(this.newest - limit, this.oldest) + 1;
    const changes = this.#between(first, this.newest).reverse();
    return { changes, more: first > this.oldest + 1, revision: this.newest, oldest: { revision: this.oldest } };
  }

  async *watch(_range, next) {
    for (;;) {
      this.#check();
      if (next < this.oldest) return yield { compactedTo: this.oldest };
      yield { changes: this.#between(next, this.newest), next: (next = this.newest + 1) };
      this.#step(1000);
    }
  }
}

const DOWN = new CallError(Code.UNAVAILABLE, "down");
const world = (fields) => Object.assign(new World(), fields);
const set = (world, fields) => () => Object.assign(world, fields);

test("the feed starts with the last changes, and then watches", async () => {
  assert.deepEqual(await world({ newest: 5 }).run(2), ["2-5", "live", "6-7"]);
  assert.deepEqual(await world({ newest: 50_000 }).run(), ["49901-50000", "live"]);
});

test("it says from where on the changes are complete", async () => {
  const [short, long] = [world({ oldest: 3, newest: 5 }), world({ newest: 500 })];
  await Promise.all([short.run(), long.run()]);
  assert.deepEqual([short.start, long.start], [{ revision: 3 }, null]);
});

test("it resumes after the last revision that it has delivered", async () => {
  const store = world();
  const log = await store.run(2, set(store, { error: DOWN }), 3, set(store, { error: null }), 1);
  assert.deepEqual(log, ["live", "2-3", "reconnecting", "reconnecting", "4-6", "live", "7-7"]);
  store.newest += 2;
  assert.deepEqual(await store.run(), ["8-9", "live"]);
});

test("compacted revisions are reported", async () => {
  const store = world();
  assert.deepEqual(await store.run(set(store, { oldest: 8, newest: 10 })), ["live", "compacted 2-8", "9-10", "live"]);
});

test("without the history service, it only watches", async () => {
  const store = world({ hasHistory: false, newest: 5 });
  const log = await store.run(1, set(store, { oldest: 9, newest: 10 }));
  assert.deepEqual(log, ["live", "6-6", "compacted 7-8", "live", "9-10"]);
});

test("it starts anew if the store has gone back", async () => {
  const store = world({ newest: 9 });
  await store.run();
  store.newest = 3;
  assert.deepEqual(await store.run(), ["replaced 4-9", "2-3", "live"]);
});

test("after a long absence, it reads only a part of what it has missed", async () => {
  const store = world();
  await store.run();
  store.newest = 1_000_000;
  assert.deepEqual((await store.run()).slice(-4), ["1502-2001", "skipped 2002-999975", "999976-1000000", "live"]);
});

test("a burst is delivered whole", async () => {
  assert.deepEqual(await world().run(1500, 100, 100), ["live", "2-1501", "1502-1601", "1602-1701"]);
});

test("a flood is sampled until it has calmed down", async () => {
  const log = await world().run(4999, 1000, 1000, 5, 5, 5, 1);
  const samples = ["skipped 5001-5975", "5976-6000", "skipped 6001-6980", "6981-7000"];
  assert.deepEqual(log, [
    "live",
    "2-5000",
    "sampling",
    ...samples,
    "7001-7005",
    "7006-7010",
    "7011-7015",
    "live",
    "7016-7016",
  ]);
});

test("it gives up if permission is denied", async () => {
  assert.deepEqual(await world({ error: new CallError(Code.PERMISSION_DENIED, "no") }).run(1, 1), ["failed"]);
});
