// The differences between two moments, and who has made them.

import { Code } from "./gateway.js";
import { parseMoment, refuseFuture } from "./moment.js";

/** Changes of one author belong together unless this much time lies between them. */
const PAUSE_MS = 30_000;
/** The check of an undo reads at most so many pages of so many writes in each range. */
const CHECK = { pages: 10, writes: 5000 };

/**
 * Returns `{ from, to, nowMs, isCut, doubt }` for two moments as the user has written them. `isCut` means that history
 * starts after `since`, so that `from` is its start. `doubt` says why `from` must not be restored without a question.
 */
export async function loadSpan(store, since, until, signal) {
  const first = parseMoment(since);
  const last = parseMoment(until);
  const { at: to, oldest, newest, nowMs } = await store.resolve(last, signal);
  for (const { unix_ms } of [first, last]) refuseFuture(unix_ms, nowMs);

  const start = await store.resolve(first, signal).catch((error) => {
    if (error.code !== Code.OUT_OF_RANGE || first.revision > newest.revision) throw error;
  });
  const from = start?.at ?? oldest;
  if (from.revision > to.revision) throw new Error("the first moment is later than the second one");

  let doubt = null;
  if (start?.isReliable === false) doubt = "unreliable";
  else if (from.revision <= 1 && !first.revision) doubt = "empty";
  return { from, to, nowMs, isCut: !start, doubt };
}

/** Returns whether a key in the ranges may have been written after a revision. */
export async function isChangedAfter(store, ranges, revision, signal) {
  for (const range of ranges) {
    const { changes, oldest } = await store.latest(range, { limit: 1, keysOnly: true }, signal);
    if (changes[0]?.revision > revision || oldest.revision > revision) return true;
  }
  return false;
}

/** Returns whether the key of a difference has or had a lease. Such keys stand for running programs. */
export function hasLease({ before, after }) {
  return Boolean(before?.lease || after?.lease);
}

/** Returns "create", "update" or "delete". */
export function kindOf({ before, after }) {
  return !before ? "create" : after ? "update" : "delete";
}

/** Like `kindOf`, for a version. */
export function kindOfWrite({ isDeleted, writes }) {
  return isDeleted ? "delete" : writes === 1 ? "create" : "update";
}

/** Returns the prefix of a key up to the first slash after `length` bytes, or null if there is none. */
function folderOf(key, length) {
  const end = key.indexOf("/", Math.max(length, 1));
  return end < 0 ? null : key.slice(0, end + 1);
}

/** Without an author, the top folder of the key stands in for one. */
function authorOf(key, user) {
  return user ? `user ${user}` : `folder ${folderOf(key, 0)}`;
}

/**
 * Groups differences by the author and the time of their last write. Returns `{ user, newest, oldest, differences }`,
 * newest first.
 */
export function groupByAuthor(differences) {
  const groups = [];
  const latest = new Map();
  for (const difference of differences.toSorted((a, b) => b.last.revision - a.last.revision)) {
    const { key, last } = difference;
    const id = authorOf(key, last.user);

    let group = latest.get(id);
    if (!group || group.oldest.unixMs - last.unixMs > PAUSE_MS) {
      group = { id: `${last.revision} ${id}`, user: last.user, newest: last, differences: [] };
      latest.set(id, group);
      groups.push(group);
    }

    group.oldest = last;
    group.differences.push(difference);
  }

  return groups;
}

/**
 * Says how restoring the keys of a group to the revision `target` differs from taking back what its author did. A group
 * has only the last write of each key, so this reads the writes around it. Returns `{ kept, foreign, isComplete }`: the
 * author's writes that stay, the writes that are reverted although they may be someone else's, and whether all were read.
 */
export async function checkUndo(store, ranges, { group, span, target }, signal) {
  const { user, oldest, newest, differences } = group;
  const author = authorOf(differences[0].key, user);
  const lastRevisions = new Map(differences.map(({ key, last }) => [key, last.revision]));
  const revisions = new Set(lastRevisions.values());

  const earlier = await store.resolve({ unix_ms: Math.max(oldest.unixMs - PAUSE_MS, 1) }, signal).catch((error) => {
    if (error.code !== Code.OUT_OF_RANGE) throw error;
  });
  const after = Math.min(Math.max(earlier?.at.revision ?? 0, span.from.revision), target);
  const isNear = ({ revision, unixMs }) =>
    revision <= newest.revision || (revision <= span.to.revision && unixMs <= newest.unixMs + PAUSE_MS);

  const check = { kept: [], foreign: [], isComplete: true };
  function classify(write) {
    const { key, revision, lease } = write;
    if (revision > target && lastRevisions.has(key)) {
      if (revision < lastRevisions.get(key) && (!user || write.user !== user)) check.foreign.push(write);
    } else if (!lease && (revisions.has(revision) || authorOf(key, write.user) === author)) {
      check.kept.push(write);
    }
  }

  for (const range of ranges) {
    let start = { revision: after + 1 };
    for (let pages = 0; start && pages < CHECK.pages; pages++) {
      const { changes, next, more } = await store.changes(
        range,
        { start, limit: CHECK.writes, keysOnly: true },
        signal,
      );

      changes.filter(isNear).forEach(classify);
      start = more && next.revision <= span.to.revision && changes.every(isNear) ? next : null;
    }
    if (start) check.isComplete = false;
  }

  return check;
}

/** Returns pairs of a name and how often it occurs, the most frequent first. Null is left out. */
export function tally(names) {
  const counts = new Map();
  for (const name of names) if (name !== null) counts.set(name, (counts.get(name) ?? 0) + 1);
  return [...counts].sort((a, b) => b[1] - a[1]);
}

/** Counts sorted keys by their folder, at the first level at which they differ. */
export function tallyFolders(keys, prefix) {
  const [first, last] = [keys[0] ?? "", keys.at(-1)];
  let common = 0;
  while (common < first.length && first[common] === last[common]) common++;

  const below = (length) => tally(keys.map((key) => folderOf(key, length)));
  const folders = below(common);
  return folders.length > 0 ? folders : below(prefix.length);
}
