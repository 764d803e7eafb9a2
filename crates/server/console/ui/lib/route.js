// The state of a view is in the fragment of the URL, as in `#/keys?key=/app/config&at=42`, so that it can be shared.

import { escapeBytes, unescapeBytes } from "./bytes.js";

/** Parameters that are keys, and those that are revisions. All others are text. */
const KEYS = ["key", "prefix", "from", "find"];
const REVISIONS = ["at", "rev", "base"];

/** Returns `{ view, params }`. Invalid revisions are left out. */
export function parseRoute(hash) {
  const [, view, query] = /^#?\/?([^?]*)\??(.*)$/s.exec(hash);

  const params = {};
  for (const [name, text] of new URLSearchParams(query)) {
    if (KEYS.includes(name)) params[name] = unescapeBytes(text);
    else if (!REVISIONS.includes(name)) params[name] = text;
    else if (/^[1-9]\d*$/.test(text) && Number.isSafeInteger(Number(text))) params[name] = Number(text);
  }
  return { view, params };
}

/** Returns the fragment for a view. Empty parameters are left out. */
export function link(view, params = {}) {
  const pairs = Object.entries(params).filter(([, value]) => value);
  const query = new URLSearchParams(
    pairs.map(([name, value]) => [name, KEYS.includes(name) ? escapeBytes(value) : value]),
  );
  return `#/${view}${pairs.length > 0 ? "?" : ""}${query.toString().replaceAll("%2F", "/")}`;
}
