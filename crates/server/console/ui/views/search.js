// What "Keys" shows besides the tree: the results of a search, and the latest changes.

import { setParams, useLoad, useScan, useSession } from "../hooks.js";
import { escapeBytes, reveal, toText } from "../lib/bytes.js";
import { kindOfWrite } from "../lib/changes.js";
import { count, dateTime, moment, plural } from "../lib/format.js";
import { prefixRange, within } from "../lib/ranges.js";
import { link } from "../lib/route.js";
import { html, useMemo } from "../preact.js";
import { Progress } from "../widgets/controls.js";
import { Key, keyText } from "../widgets/key.js";
import { Empty, Problem } from "../widgets/notice.js";

const MATCHES_PER_STEP = 200;
const RECENT = { keys: 20, changes: 300 };
/** The server visits every key of the prefix for the latest changes, so the pause grows with the time that it takes. */
const POLL_MS = 2500;
const PAUSE_FACTOR = 100;

const select = (key) => setParams({ key, rev: null, base: null });

/** Lists the keys that contain `text`, at the revision `at` or else at the newest one. */
export function Matches({ text, prefix, inValues, at, written, selected }) {
  const { store } = useSession();
  const inputs = [text, prefix, inValues, at, written];

  // All pages are read at the revision of the first one.
  const search = useMemo(() => ({ revision: at }), inputs);
  async function read(start, signal) {
    const range = { ...prefixRange(prefix), key: start || prefix };
    const page = await store.search(
      range,
      { text, inValues, revision: search.revision, limit: MATCHES_PER_STEP },
      signal,
    );
    Object.assign(search, { revision: page.revision, isRestricted: page.isRestricted });
    return page;
  }
  const scan = useScan(read, inputs, MATCHES_PER_STEP);

  const toItem = ({ key, excerpt, isCut }) => html`
    <li key=${key}>
      <button aria-current=${key === selected} onClick=${() => select(key)}>
        <span class="key"><${Marked} text=${keyText(key)} part=${escapeBytes(text)} /></span>
        ${excerpt && html`<span class="preview muted">${isCut && "…"}<${Marked} text=${excerptText(excerpt)} part=${excerptText(text)} /></span>`}
      </button>
    </li>
  `;
  const searched = `${inValues ? "names and values" : "names"} of ${plural(scan.examined, "key")}${search.isRestricted ? " that you may read" : ""}`;

  return html`
    <${Progress} scan=${scan} verb="Searched" />
    <ul class="matches scroll" aria-label="Matches">${scan.items.map(toItem)}</ul>
    ${
      scan.isDone &&
      scan.items.length === 0 &&
      html`<${Empty} title="Nothing found">${!inValues && html`<button onClick=${() => setParams({ values: true })}>Search the values too</button>`}<//>`
    }
    <p class="footnote" role="status">
      ${scan.isDone ? `${count(scan.items.length)} found in the ${searched}, at revision ${search.revision}` : `${count(scan.items.length)} found so far`}
    </p>
  `;
}

function excerptText(bytes) {
  const line = bytes.replace(/[\t\n\r ]+/g, " ");
  // The server cuts an excerpt at any byte.
  const text =
    toText(line) ??
    toText(line.replace(/^[\x80-\xbf]{1,3}|(?:[\xc2-\xdf]|[\xe0-\xef][\x80-\xbf]?|[\xf0-\xf4][\x80-\xbf]{0,2})$/g, ""));
  return text === null ? escapeBytes(line) : reveal(text);
}

/** Marks the first occurrence of `part`. As for the server, only A to Z have a case. */
function Marked({ text, part }) {
  const fold = (text) => text.replace(/[A-Z]+/g, (letters) => letters.toLowerCase());
  const start = fold(text).indexOf(fold(part));
  if (start < 0) return text;
  return html`${text.slice(0, start)}<mark>${text.slice(start, start + part.length)}</mark>${text.slice(start + part.length)}`;
}

/** Lists the keys that were written last, up to the revision `at`. Follows the newest without one. */
export function Recent({ prefix, at }) {
  const { store, access } = useSession();

  async function load(signal) {
    const startMs = performance.now();
    const options = { upTo: at, limit: RECENT.changes, keysOnly: true };
    const pages = await Promise.all(
      within(access.readable, prefix).map((range) => store.latest(range, options, signal)),
    );

    const keys = new Map();
    for (const change of pages.flatMap(({ changes }) => changes).sort((a, b) => b.revision - a.revision)) {
      if (!keys.has(change.key)) keys.set(change.key, change);
    }
    return { changes: [...keys.values()].slice(0, RECENT.keys), tookMs: performance.now() - startMs };
  }
  const { data, error } = useLoad(load, [prefix, at], ({ tookMs }) => (at ? null : POLL_MS + tookMs * PAUSE_FACTOR));

  const toItem = (change) => html`
    <li key=${change.key}>
      <button onClick=${() => select(change.key)}>
        <span class="badge ${kindOfWrite(change)}">${kindOfWrite(change)}</span>
        <${Key} bytes=${change.key} />
        <span class="muted" title=${dateTime(change.unixMs)}>${change.user && `${change.user} · `}${moment(change.unixMs)}</span>
      </button>
    </li>
  `;

  return html`
    <div class="toolbar"><h1>Written last</h1><a href=${link("changes", { prefix, until: at })}>Compare two moments</a></div>
    <${Problem} error=${error} />
    <ul class="recent scroll">${data?.changes.map(toItem)}</ul>
    ${data?.changes.length === 0 && html`<${Empty} title="Select a key">You then see its value, its versions, and what each has changed.<//>`}
  `;
}
