// Follows the changes of a range. Every revision is either delivered once and in order, or reported as part of a gap.
//
// The feed reads what it has missed from history, which has the time of each change, and then watches. If changes come
// faster than anyone can read, it closes the watch and takes samples, so that an open page costs a busy server little.

import { clock as realClock } from "./clock.js";
import { Code } from "./gateway.js";

/** Load that a watch may have in the long run, and in a burst. See `load` for the unit. */
const LOAD_PER_SECOND = 200;
const LOAD_PER_BURST = 2000;
/** The feed watches again after this many samples in a row that show less than half of the permitted load. */
const CALM_SAMPLES = 3;
/** A new feed starts with this many changes, however old they are. */
const BACKFILL = 100;
/** Limits for reading what was missed. The rest becomes a gap. */
const CATCH_UP = { pages: 20, changesPerPage: 500 };
const SAMPLE = { intervalMs: 1000, changes: 25, maxRevisions: 2000 };
const RETRY_MS = 1000;

/** Returns the cost of sending changes: 1 for each, and 1 for each 4 KiB of values. */
function load(changes) {
  return changes.reduce((sum, { size }) => sum + 1 + size / 4096, 0);
}

export class Feed {
  #store;
  #range;
  #listener;
  #clock;
  /** Position of the first change that was neither delivered nor reported as a gap. Null before the start. */
  #next = null;
  #hasHistory = true;
  /** The server's clock minus ours. */
  #clockOffsetMs = 0;

  /**
   * The listener has these methods:
   *
   * - `start(oldest)`: the changes are complete after this `{ revision, unixMs }`. Null if earlier ones are left out.
   * - `changes(versions)`: the next changes, oldest first.
   * - `gap({ reason, from, to })`: changes in these revisions are missing. The reason is "compacted", "skipped", or
   *   "replaced" if the store has gone back to an earlier revision.
   * - `state(name, error)`: "live", "sampling", "reconnecting" or "failed".
   */
  constructor(store, range, listener, clock = realClock) {
    this.#store = store;
    this.#range = range;
    this.#listener = listener;
    this.#clock = clock;
  }

  /** Runs until `signal` is aborted or permission is denied. Another call continues where this one has stopped. */
  async run(signal) {
    while (!signal.aborted) {
      try {
        await this.#catchUp(signal);
        const isFlooded = await this.#watch(signal);
        if (isFlooded) await this.#sampleUntilCalm(signal);
      } catch (error) {
        if (signal.aborted) return;
        if (error.code === Code.PERMISSION_DENIED) return this.#listener.state("failed", error);

        this.#listener.state("reconnecting", error);
        await this.#clock.sleep(RETRY_MS, signal);
      }
    }
  }

  /** Returns the revisions whose changes can be read from history: after `oldest`, and up to `newest`. */
  async #bounds(signal) {
    try {
      const { oldest, newest, nowMs } = await this.#store.resolve({}, signal);
      this.#hasHistory = true;
      this.#clockOffsetMs = nowMs - this.#clock.now();
      return { oldest: oldest.revision, newest: newest.revision };
    } catch (error) {
      // A relay of etcd has watches, but no history service.
      if (error.code !== Code.UNIMPLEMENTED) throw error;

      this.#hasHistory = false;
      const newest = await this.#store.revision(signal);
      return { oldest: newest, newest };
    }
  }

  async #catchUp(signal) {
    const bounds = await this.#bounds(signal);
    if (this.#next?.revision > bounds.newest + 1) {
      this.#listener.gap({ reason: "replaced", from: bounds.newest + 1, to: this.#next.revision - 1 });
      this.#next = null;
    }

    if (!this.#next) return this.#backfill(bounds, signal);
    if (!this.#hasHistory) return;

    this.#skipTo(bounds.oldest + 1, "compacted");
    for (let pages = 0, total = 0; pages < CATCH_UP.pages && total < LOAD_PER_BURST; pages++) {
      const { changes, more } = await this.#read(CATCH_UP.changesPerPage, signal);
      if (!more) return;
      total += load(changes);
    }

    await this.#sample(await this.#bounds(signal), SAMPLE.changes, signal);
  }

  /** Delivers the last changes before the feed has started. */
  async #backfill({ newest }, signal) {
    const { changes, more, revision, oldest } = this.#hasHistory
      ? await this.#store.latest(this.#range, { limit: BACKFILL }, signal)
      : { changes: [], more: false, revision: newest, oldest: { revision: newest, unixMs: 0 } };
    signal.throwIfAborted();

    this.#listener.start(more ? null : oldest);
    this.#deliver(changes.reverse(), { revision: revision + 1, sub: 0 });
  }

  /** Watches until the load is too high, and returns true, or until the next revision is compacted. */
  async #watch(signal) {
    let credit = LOAD_PER_BURST;
    let lastMs = null;
    for await (const { changes, next, compactedTo } of this.#store.watch(this.#range, this.#next.revision, signal)) {
      if (compactedTo) {
        // History may still have the compacted revisions.
        if (!this.#hasHistory) this.#skipTo(compactedTo, "compacted");
        break;
      }

      const nowMs = this.#clock.now();
      if (lastMs === null) this.#listener.state("live");
      // Events have no time, so they get that of their arrival.
      const timed = changes.map((change) => ({ ...change, unixMs: nowMs + this.#clockOffsetMs }));
      this.#deliver(timed, { revision: next, sub: 0 });

      const earned = (Math.max(nowMs - (lastMs ?? nowMs), 0) / 1000) * LOAD_PER_SECOND;
      credit = Math.min(credit + earned, LOAD_PER_BURST) - load(changes);
      lastMs = nowMs;
      if (credit < 0) return true;
    }
    return false;
  }

  async #sampleUntilCalm(signal) {
    this.#listener.state("sampling");

    let revisions = SAMPLE.changes;
    let pauseMs = SAMPLE.intervalMs;
    for (let calm = 0; calm < CALM_SAMPLES;) {
      await this.#clock.sleep(pauseMs, signal);
      const bounds = await this.#bounds(signal);
      const newRevisions = bounds.newest + 1 - this.#next.revision;
      const { changes, loadPerRevision } = await this.#sample(bounds, revisions, signal);

      const loadPerSecond = (loadPerRevision * newRevisions) / (pauseMs / 1000);
      calm = loadPerSecond < LOAD_PER_SECOND / 2 ? calm + 1 : 0;

      // If few changes concern the range, a sample needs more revisions. Large values need longer pauses.
      const fitting = Math.ceil((revisions * SAMPLE.changes) / Math.max(changes.length, 1));
      revisions = Math.min(changes.length < SAMPLE.changes ? fitting : Math.ceil(revisions * 0.8), SAMPLE.maxRevisions);
      pauseMs = Math.max(SAMPLE.intervalMs, (load(changes) / LOAD_PER_SECOND) * 1000);
    }
  }

  /** Delivers some changes of the last `revisions` revisions, and skips all others. */
  async #sample({ oldest, newest }, revisions, signal) {
    this.#skipTo(Math.max(oldest, newest - revisions) + 1, "skipped");
    // Without history, the load is unknown. The feed then tries another watch after the calm samples.
    if (!this.#hasHistory) return { changes: [], loadPerRevision: 0 };

    const from = this.#next.revision;
    const { changes, next, more } = await this.#read(SAMPLE.changes, signal);
    if (more) this.#skipTo(Math.max(newest, next.sub > 0 ? next.revision : 0) + 1, "skipped");

    // If the sample ends within its first revision, that revision may have any number of changes.
    const isBulk = more && next.revision === from;
    return { changes, loadPerRevision: isBulk ? Infinity : load(changes) / Math.max(next.revision - from, 1) };
  }

  async #read(limit, signal) {
    const page = await this.#store.changes(this.#range, { start: this.#next, limit }, signal);
    signal.throwIfAborted();
    this.#deliver(page.changes, page.next);
    return page;
  }

  #deliver(changes, next) {
    this.#next = next;
    if (changes.length > 0) this.#listener.changes(changes);
  }

  #skipTo(revision, reason) {
    if (revision <= this.#next.revision) return;
    this.#listener.gap({ reason, from: this.#next.revision, to: revision - 1 });
    this.#next = { revision, sub: 0 };
  }
}
