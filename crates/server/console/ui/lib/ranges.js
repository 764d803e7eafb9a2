// Ranges of keys, as `{ key, end }`. The end is exclusive, and null if there is none.

import { escapeBytes } from "./bytes.js";

export const ALL_KEYS = { key: "", end: null };

/** Returns the range of the keys with a prefix. */
export function prefixRange(prefix) {
  let length = prefix.length;
  while (prefix[length - 1] === "\xff") length--;
  if (length === 0) return { key: prefix, end: null };
  return { key: prefix, end: prefix.slice(0, length - 1) + String.fromCharCode(prefix.charCodeAt(length - 1) + 1) };
}

/** Reads the fields `key` and `range_end` of etcd's protocol. */
export function fromWire({ key = "", range_end = "" }) {
  const [start, end] = [atob(key), atob(range_end)];
  if (end === "") return { key: start, end: start + "\0" };
  // No key is empty, so a range from "\0" has no lower bound.
  return { key: start === "\0" ? "" : start, end: end === "\0" ? null : end };
}

/** Returns the fields `key` and `range_end` of etcd's protocol. */
export function toWire(range) {
  return { key: btoa(range.key || "\0"), range_end: isSingleKey(range) ? "" : btoa(range.end ?? "\0") };
}

export function isPrefix({ key, end }) {
  return prefixRange(key).end === end;
}

export function isSingleKey({ key, end }) {
  return end === key + "\0";
}

export function contains(range, key) {
  return range.key <= key && (range.end === null || key < range.end);
}

/** Returns sorted ranges that contain the same keys, and neither overlap nor touch. */
export function merge(ranges) {
  const merged = [];
  for (const range of ranges.toSorted((a, b) => (a.key < b.key ? -1 : 1))) {
    const last = merged.at(-1);
    if (!last || (last.end !== null && last.end < range.key)) merged.push({ ...range });
    else if (range.end === null || !contains(last, range.end)) last.end = range.end;
  }
  return merged;
}

/** Returns the parts of `ranges` whose keys have a prefix. */
export function within(ranges, prefix) {
  const bounds = prefixRange(prefix);
  return ranges
    .map(({ key, end }) => ({
      key: key > bounds.key ? key : bounds.key,
      end: end !== null && (bounds.end === null || end < bounds.end) ? end : bounds.end,
    }))
    .filter(({ key, end }) => end === null || key < end);
}

/**
 * Joins the pages of sorted ranges. `read(range, signal)` returns a page whose `next` is the first key of the next page,
 * or empty. The result does the same for all ranges, and takes that key instead of a range.
 */
export function acrossRanges(ranges, read) {
  return async (start, signal) => {
    const [range, following] = ranges.filter(({ end }) => end === null || start < end);
    if (!range) return { items: [], next: "" };
    const page = await read({ ...range, key: start > range.key ? start : range.key }, signal);
    return { ...page, next: page.next || (following?.key ?? "") };
  };
}

/** Describes a range for people. */
export function describe(range) {
  if (isPrefix(range)) return range.key === "" ? "all keys" : `${escapeBytes(range.key)}*`;
  if (isSingleKey(range)) return escapeBytes(range.key);
  return `${escapeBytes(range.key)} … ${range.end === null ? "" : escapeBytes(range.end)}`.trim();
}
