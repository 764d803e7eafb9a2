// The methods that read keys and their history. Converts the gateway's JSON, which has base64, numbers in strings and
// no empty fields, to plain objects.

import { CallError, Code } from "./gateway.js";
import { toWire } from "./ranges.js";

/** Compacted history is searched backwards in pages, which may be empty. */
const MAX_EMPTY_PAGES = 20;

const toStamp = ({ revision = 0, unix_ms = 0 } = {}) => ({ revision: Number(revision), unixMs: Number(unix_ms) });

function toVersion({ kv, deleted = false, unix_ms = 0, value_bytes, user = "" }) {
  const value = atob(kv.value ?? "");
  return {
    key: atob(kv.key),
    value,
    size: Number(value_bytes ?? value.length),
    revision: Number(kv.mod_revision),
    /** Number of writes since the key was created, including this one. */
    writes: Number(kv.version ?? 0),
    lease: kv.lease ?? null,
    isDeleted: deleted,
    unixMs: Number(unix_ms),
    user,
  };
}

export class Store {
  #gateway;

  constructor(gateway) {
    this.#gateway = gateway;
  }

  /** Returns the newest revision of this member. Works without the history service. */
  async revision(signal) {
    return Number((await this.#gateway.call("maintenance/status", {}, signal)).header.revision);
  }

  /** Returns the revision of a moment, which is `{ revision }`, `{ unix_ms }`, `{ ago_ms }` or `{}` for now. */
  async resolve(at, signal) {
    const response = await this.#gateway.call("history/resolve", { at }, signal);
    const [oldest, newest] = [toStamp(response.oldest), toStamp(response.newest)];
    const isReliable = !response.at?.unreliable;
    return { at: toStamp(response.at), isReliable, oldest, newest, nowMs: Number(response.now_unix_ms) };
  }

  /** Returns versions of a key, newest first, from the revision `upTo` or from the newest one. */
  async versions(key, { upTo, limit, keysOnly = false }, signal) {
    const request = { key: btoa(key), before_revision: upTo ? upTo + 1 : 0, limit, keys_only: keysOnly };
    const { versions = [], more = false } = await this.#gateway.call("history/versions", request, signal);
    return { versions: versions.map(toVersion), more };
  }

  /** Returns a page of one level of the tree. `next` is the `start` of the next page, or empty. */
  async browse(prefix, { revision, start, limit }, signal) {
    const request = { prefix: btoa(prefix), at: { revision }, start_key: btoa(start), limit };
    const { entries = [], next_key = "" } = await this.#gateway.call("history/browse", request, signal);

    const toEntry = ({ key, is_prefix = false, keys = 0, has_more_keys = false }) => ({
      key: atob(key),
      isPrefix: is_prefix,
      keys: Number(keys),
      hasMoreKeys: has_more_keys,
    });
    return { entries: entries.map(toEntry), next: atob(next_key) };
  }

  /** Like `browse`, for a range whose keys are listed without grouping. */
  async list(range, { revision, start, limit }, signal) {
    const request = { ...toWire({ ...range, key: start || range.key }), at: { revision }, limit, keys_only: true };
    const { versions = [], next_key = "" } = await this.#gateway.call("history/range", request, signal);
    return { entries: versions.map(({ kv }) => ({ key: atob(kv.key), isPrefix: false })), next: atob(next_key) };
  }

  /**
   * Returns a page of the changes from `start`, which is `{ revision, sub }`. With `keysOnly` they have no values, and a
   * deletion has the lease that its key had.
   */
  async changes(range, { start, limit, keysOnly = false }, signal) {
    const request = { ...toWire(range), start, limit, keys_only: keysOnly, prev_kv: keysOnly };
    const { changes = [], next, more = false } = await this.#gateway.call("history/changes", request, signal);

    const toChange = ({ version, prev_kv }) => ({
      ...toVersion(version),
      ...(version.deleted && prev_kv?.lease && { lease: prev_kv.lease }),
    });
    return {
      changes: changes.map(toChange),
      next: { revision: Number(next.revision), sub: next.sub ?? 0 },
      more,
    };
  }

  /**
   * Returns `{ changes, more, revision, oldest }`: the last changes up to the revision `upTo` or the newest one, newest
   * first. `more` means that there may be earlier ones after `oldest`, where history starts. `revision` is the newest.
   */
  async latest(range, { upTo, limit, keysOnly = false }, signal) {
    const request = { ...toWire(range), newest_first: true, limit, keys_only: keysOnly };
    let start = upTo && { revision: upTo + 1 };
    let revision;

    for (let pages = 1; ; pages++) {
      const {
        header,
        changes = [],
        next,
        more = false,
        oldest,
      } = await this.#gateway.call("history/changes", { ...request, start }, signal);

      revision ??= Number(header.revision);
      if (changes.length > 0 || !more || pages === MAX_EMPTY_PAGES) {
        return { changes: changes.map(({ version }) => toVersion(version)), more, revision, oldest: toStamp(oldest) };
      }
      start = next;
    }
  }

  /**
   * Returns a page `{ items, next }` of the keys that differ between two revisions, as `{ key, before, after, deletion,
   * last }`. A version is null if the key doesn't exist. `deletion` is set if it exists only at the earlier revision. If
   * `to` is the later one, `last` is the write that has led to `after`.
   */
  async diff(range, { from, to, keysOnly = false }, signal) {
    const request = { ...toWire(range), from: { revision: from }, to: { revision: to }, keys_only: keysOnly };
    const { differences = [], next_key = "" } = await this.#gateway.call("history/diff", request, signal);

    function toDifference(wire) {
      const [before, after, deletion] = [wire.before, wire.after, wire.deletion].map((version) =>
        version ? toVersion(version) : null,
      );
      return {
        key: (before ?? after).key,
        before,
        after,
        deletion,
        last: after ?? deletion ?? { revision: to, unixMs: 0, user: "" },
      };
    }

    return { items: differences.map(toDifference), next: atob(next_key) };
  }

  /** Returns a page of the keys that contain a text. The server skips those that the user may not read. */
  async search(range, { text, inValues, revision, limit }, signal) {
    const request = { ...toWire(range), text: btoa(text), in_values: inValues, at: { revision }, limit };
    const response = await this.#gateway.call("history/search", request, signal);

    const toMatch = ({ version, excerpt = "", excerpt_offset }) => ({
      key: atob(version.kv.key),
      excerpt: atob(excerpt),
      isCut: excerpt_offset > 0,
    });
    return {
      items: (response.matches ?? []).map(toMatch),
      next: atob(response.next_key ?? ""),
      examined: Number(response.searched_keys ?? 0),
      revision: Number(response.at.revision),
      isRestricted: response.restricted ?? false,
    };
  }

  /**
   * Watches a range from a revision. Yields `{ changes, next }`, where `next` is the revision at which to resume; the
   * first item confirms the watch. If the revision is compacted, the last item is `{ compactedTo }`.
   */
  async *watch(range, revision, signal) {
    const request = { create_request: { ...toWire(range), start_revision: revision, progress_notify: true } };
    for await (const response of this.#gateway.stream("watch", request, signal)) {
      if (Number(response.compact_revision) > 0) return yield { compactedTo: Number(response.compact_revision) };
      if (response.canceled) {
        const reason = (response.cancel_reason ?? "the watch was cancelled").replace(/^rpc error: .* desc = /, "");
        throw new CallError(reason.includes("permission denied") ? Code.PERMISSION_DENIED : Code.UNKNOWN, reason);
      }

      const changes = (response.events ?? []).map(({ kv, type }) => toVersion({ kv, deleted: type === "DELETE" }));
      if (changes.length > 0) revision = changes.at(-1).revision + 1;
      else if (!response.created) revision = Math.max(revision, Number(response.header.revision) + 1);
      yield { changes, next: revision };
    }

    throw new CallError(Code.UNAVAILABLE, "the server has ended the watch");
  }
}
