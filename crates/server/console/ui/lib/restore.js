// Puts keys back as they were at a revision, with the safeguards of `stentorctl restore-keys`.

import { hasLease } from "./changes.js";
import { findWrite } from "./outcome.js";
import { contains } from "./ranges.js";
import { Conflict, replaceAll } from "./writes.js";

/** Up to this many keys are read one by one. Otherwise, the ranges that contain them are read. */
const FEW_KEYS = 16;
/** The default of --max-txn-ops, and a size that the default of --max-request-bytes allows. */
const BATCH = { keys: 128, bytes: 1 << 20 };
/** Upper bound of the bytes that a change adds to a transaction, besides its key and value. */
const OVERHEAD_BYTES = 64;
const TOO_MUCH = /too many operations|too large|larger than max/;

/**
 * Returns `{ base, changes, leased, forbidden }` for sorted keys. `base` is the newest revision, and restoring it undoes
 * the plan. The lists have differences from there to the revision `target`. Only `changes` will be written.
 */
export async function planRestore(store, access, keys, target, signal) {
  const base = (await store.resolve({}, signal)).newest.revision;
  const runs =
    keys.length <= FEW_KEYS
      ? keys.map((key) => [key])
      : access.readable.map((range) => keys.filter((key) => contains(range, key))).filter((run) => run.length > 0);

  const wanted = new Set(keys);
  const plan = { base, changes: [], leased: [], forbidden: [] };
  for (const run of runs) {
    const range = { key: run[0], end: `${run.at(-1)}\0` };
    while (range.key) {
      const { items, next } = await store.diff(range, { from: base, to: target }, signal);
      for (const difference of items.filter(({ key }) => wanted.has(key))) {
        const mayWrite = access.writable.some((range) => contains(range, difference.key));
        plan[hasLease(difference) ? "leased" : mayWrite ? "changes" : "forbidden"].push(difference);
      }
      range.key = next;
    }
  }
  return plan;
}

/** Returns how many of the first changes fit into one transaction, at least one. */
function fitting(changes, limit) {
  let bytes = 0;
  // The key is part of the condition and of both branches.
  const exceeds = ({ key, after }, index) =>
    index >= limit || (bytes += OVERHEAD_BYTES + 3 * key.length + (after?.value.length ?? 0)) > BATCH.bytes;
  const end = changes.findIndex(exceeds);
  return end < 0 ? changes.length : Math.max(end, 1);
}

/** Returns whether the changes fit into one transaction of a server with the default limits. */
export function isAtomic(changes) {
  return fitting(changes, BATCH.keys) === changes.length;
}

/** Like `replaceAll`, but asks history before it reports a failure that may be none. */
async function writeStep({ gateway, store }, step, base) {
  try {
    return await replaceAll(gateway, step);
  } catch (error) {
    const mayBeApplied = error.isUncertain || error instanceof Conflict;
    // If history can't tell either, the first error says best what is known.
    const revision = mayBeApplied && (await findWrite(store, step, base).catch(() => null));
    if (!revision) throw error;
    return revision;
  }
}

/**
 * Writes the changes of a plan, in one transaction if the server allows that. Calls `onProgress` with the number of
 * written keys. Returns the last revision. Throws a `Conflict` or a `CallError`; earlier transactions stay applied.
 */
export async function applyRestore(session, { base, changes }, onProgress) {
  let revision;
  for (let applied = 0, limit = Infinity; applied < changes.length;) {
    const step = changes.slice(applied, applied + fitting(changes.slice(applied), limit));

    try {
      revision = await writeStep(session, step, base);
      onProgress((applied += step.length));
    } catch (error) {
      if (step.length === 1 || !error.code || !TOO_MUCH.test(error.message)) throw error;
      limit = step.length > BATCH.keys ? BATCH.keys : Math.floor(step.length / 2);
    }
  }
  return revision;
}
