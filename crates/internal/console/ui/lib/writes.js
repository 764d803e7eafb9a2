// Changes of keys. Each applies only if the key is still as the user has seen it.

/** The key was changed after the user had seen it. Nothing was written. */
export class Conflict extends Error {
  constructor(revision) {
    const change = revision ? `written at revision ${revision}` : "deleted";
    super(`nothing was changed, because the key was ${change} in the meantime`);
  }
}

/**
 * Replaces the version `base` of a key by `target`, which is `{ value, lease }`. Either is null, or a deletion, if the
 * key doesn't exist. Returns the new revision. Throws a `Conflict` or a `CallError`.
 */
export async function replace(gateway, key, base, target) {
  const wire = { key: btoa(key) };
  const request = {
    compare: [{ ...wire, target: "MOD", result: "EQUAL", mod_revision: exists(base) ? base.revision : 0 }],
    success: [
      exists(target)
        ? { request_put: { ...wire, value: btoa(target.value), lease: target.lease ?? 0 } }
        : { request_delete_range: wire },
    ],
    failure: [{ request_range: { ...wire, keys_only: true } }],
  };
  const { succeeded, header, responses } = await gateway.call("kv/txn", request);
  if (!succeeded) throw new Conflict(responses[0].response_range.kvs?.[0].mod_revision);
  return Number(header.revision);
}

/** Returns whether a version has a value. */
export function exists(version) {
  return Boolean(version) && !version.isDeleted;
}
