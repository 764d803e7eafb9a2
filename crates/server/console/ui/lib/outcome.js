// Finds out from history what has become of a write. Its reply may be lost, and it may even report a conflict with
// itself, because browsers and proxies repeat requests.

import { Code } from "./gateway.js";
import { exists, guardOf } from "./writes.js";

/**
 * @typedef {import("./store.js").Store} Store
 * @typedef {{ key: string, revision: number, value?: string, lease?: string | null, isDeleted: boolean }} Version
 * @typedef {{ key: string, before: Version | null, after: { value: string, lease: string | null } | null }} Change
 * @typedef {Version & { mayFollowOurs: boolean }} Theirs `mayFollowOurs` if the versions before it were compacted
 */

/**
 * @param {Store} store
 * @param {string} key
 * @param {number | undefined} upTo
 * @param {AbortSignal} [signal]
 * @returns {Promise<Version>} a deletion at revision 0 if history has no version
 */
async function versionAt(store, key, upTo, signal) {
  const { versions } = await store.versions(key, { upTo, limit: 1 }, signal);
  return versions[0] ?? { key, revision: 0, isDeleted: true };
}

/**
 * @param {Version} version
 * @param {Change["after"]} after
 */
function isResult(version, after) {
  if (!exists(version) || !exists(after)) return exists(version) === exists(after);
  return version.value === after.value && version.lease === after.lease;
}

/**
 * Looks for the transaction of `replaceAll`. It applies only to unchanged keys, so it can only be their next write.
 *
 * @param {Store} store
 * @param {Change[]} changes
 * @param {number} sentAt a revision from before it was sent
 * @param {AbortSignal} [signal]
 * @returns {Promise<number | null>} its revision, or null if it hasn't been applied
 */
export async function findWrite(store, changes, sentAt, signal) {
  const range = { key: changes[0].key, end: `${changes[0].key}\0` };
  let page = { changes: [], next: { revision: sentAt + 1 }, more: true };
  while (page.changes.length === 0 && page.more) {
    page = await store.changes(range, { start: page.next, limit: 1, keysOnly: true }, signal);
  }
  if (page.changes.length === 0) return null;

  const [{ revision }] = page.changes;
  for (const { key, before, after } of changes) {
    const [written, replaced] = await Promise.all(
      [revision, revision - 1].map((upTo) => versionAt(store, key, upTo, signal)),
    );
    if (written.revision !== revision || !isResult(written, after) || guardOf(replaced) !== guardOf(before))
      return null;
  }
  return revision;
}

/**
 * @param {Store} store
 * @param {Change} change
 * @param {number} sentAt a revision from before it was sent
 * @param {AbortSignal} [signal]
 * @returns {Promise<{ revision?: number, isReplaced?: boolean, theirs?: Theirs }>} the revision at which the key has
 *   become what was wanted, or else the version that is in the way, or neither if the key is still unchanged
 */
export async function findOutcome(store, change, sentAt, signal) {
  const current = await versionAt(store, change.key, undefined, signal);
  if (guardOf(current) === guardOf(change.before) && current.revision <= sentAt) return {};
  if (isResult(current, change.after)) return { revision: current.revision || sentAt };

  try {
    const revision = await findWrite(store, [change], sentAt, signal);
    return revision ? { revision, isReplaced: true } : { theirs: { ...current, mayFollowOurs: false } };
  } catch (error) {
    if (error.code !== Code.OUT_OF_RANGE) throw error;
    return { theirs: { ...current, mayFollowOurs: true } };
  }
}
