// Changes of keys. Each applies only if the key is still as the user has seen it.

import { escapeBytes } from "./bytes.js";
import { truncate } from "./format.js";

/** A key was changed after the user had seen it. The transaction has written nothing. */
export class Conflict extends Error {
  constructor(key, revision) {
    const change = revision ? `written at revision ${revision}` : "deleted";
    super(`the key ${escapeBytes(truncate(key, 200))} was ${change} in the meantime, and was not overwritten`);
  }
}

/**
 * Makes changes `{ key, before, after }` in one transaction: the version `before` is replaced by `after`, which is
 * `{ value, lease }`. Either is null, or a deletion, if the key doesn't exist. Returns the new revision. Throws a
 * `Conflict` or a `CallError`.
 */
export async function replaceAll(gateway, changes) {
  const expected = changes.map(({ before }) => guardOf(before));
  const keys = changes.map(({ key }) => btoa(key));
  const request = {
    compare: keys.map((key, index) => ({ key, target: "MOD", result: "EQUAL", mod_revision: expected[index] })),
    success: changes.map(({ after }, index) =>
      exists(after)
        ? { request_put: { key: keys[index], value: btoa(after.value), lease: after.lease ?? 0 } }
        : { request_delete_range: { key: keys[index] } },
    ),
    failure: keys.map((key) => ({ request_range: { key, keys_only: true } })),
  };

  const { succeeded, header, responses } = await gateway.call("kv/txn", request);
  if (succeeded) return Number(header.revision);

  const found = responses.map(({ response_range }) => Number(response_range.kvs?.[0].mod_revision ?? 0));
  const index = found.findIndex((revision, index) => revision !== expected[index]);
  throw new Conflict(changes[index].key, found[index]);
}

/** Returns the revision that a key has while this is its newest version. It is 0 if the key doesn't exist. */
export function guardOf(version) {
  return exists(version) ? version.revision : 0;
}

/** Returns whether a version has a value. */
export function exists(version) {
  return Boolean(version) && !version.isDeleted;
}
