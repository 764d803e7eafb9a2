// The view "Usage": the prefixes that fill the store or keep it busy.

import { setParams, useLoad, useSession } from "../hooks.js";
import { count, rate, size } from "../lib/format.js";
import { link } from "../lib/route.js";
import { html, useMemo, useState } from "../preact.js";
import { Bar, PrefixInput, SortHeading, Stat } from "../widgets/controls.js";
import { Key, keyText } from "../widgets/key.js";
import { Empty, Problem } from "../widgets/notice.js";

const MAX_ROWS = 50;
const MIN_POLL_MS = 2000;

/** The columns by their order in the protocol. `field` is their field in a row. */
const COLUMNS = {
  bytes: { title: "Size", field: "bytes", format: size },
  keys: { title: "Keys", field: "keys", format: count },
  versions: { title: "Versions", field: "versions", format: count },
  writes: { title: "Writes per second", field: "writes_per_minute", format: (perMinute) => rate(perMinute / 60) },
  watchers: { title: "Watchers", field: "watchers", format: count },
};

const amount = (usage, column) => Number(usage[COLUMNS[column].field] ?? 0);

function figure(usage, column) {
  const text = COLUMNS[column].format(amount(usage, column));
  return usage[`${column}_estimated`] ? html`<span title="Estimated from a sample">~${text}</span>` : text;
}

export function Usage({ params: { prefix = "", sort } }) {
  const { gateway } = useSession();
  if (!Object.hasOwn(COLUMNS, sort)) sort = "bytes";
  // Reading every key is expensive, so it is done once, and only for the prefix for which the user has asked.
  const [exactPrefix, setExactPrefix] = useState(null);
  const exact = exactPrefix === prefix;
  const request = { prefix: btoa(prefix), order: `ORDER_${sort.toUpperCase()}`, limit: MAX_ROWS, exact };
  const cache = useMemo(() => ({}), [prefix, sort, exact]);
  async function load(signal) {
    if (!exact || !cache.data) cache.data = { ...(await gateway.call("introspection/top", request, signal)), exact };
    return cache.data;
  }
  const pauseMs = ({ refresh_ms = 0 }) => (exact ? null : Math.max(Number(refresh_ms), MIN_POLL_MS));
  const { data, error } = useLoad(load, [cache], pauseMs);
  const { total = {}, rows = [] } = data ?? {};
  const hasEstimates = [total, ...rows].some((usage) =>
    Object.keys(COLUMNS).some((column) => usage[`${column}_estimated`]),
  );

  const toStat = ([column, { title }]) => html`<${Stat} label=${title} value=${data && figure(total, column)} />`;
  const toHeading = ([column, { title }]) => html`
    <${SortHeading} isNumeric order=${column === sort && "descending"}
      onSort=${() => setParams({ sort: column }, { replace: true })}>${title}<//>
  `;
  const exactButton = exact
    ? html`<button class="primary" onClick=${() => setExactPrefix(null)}>${data?.exact ? "Resume updates" : "Counting…"}</button>`
    : hasEstimates &&
      html`<span class="muted">~ marks estimates</span><button onClick=${() => setExactPrefix(prefix)}>Count exactly</button>`;
  return html`
    <${Problem} error=${error} />
    <div class="stats">${Object.entries(COLUMNS).map(toStat)}</div>
    <section class="card list" aria-label="Prefixes">
      <div class="toolbar">
        <${PrefixInput} prefix=${prefix} label="Prefix" />
        <${Path} prefix=${atob(total.key ?? "")} sort=${sort} />
        ${exactButton}
      </div>
      <div class="scroll">
        <table>
          <thead><tr><th>Prefix or key</th><th>Share</th>${Object.entries(COLUMNS).map(toHeading)}</tr></thead>
          <tbody>${rows.map((usage) => html`<${Row} key=${usage.key + usage.is_prefix} usage=${usage} total=${total} sort=${sort} />`)}</tbody>
        </table>
        ${data && rows.length === 0 && html`<${Empty} title="No keys with this prefix" />`}
      </div>
    </section>
  `;
}

/** Links to the levels above a prefix. */
function Path({ prefix, sort }) {
  const segments = prefix.match(/\/*[^/]+\/?/g) ?? [];
  const toLink = (segment, index) =>
    html`<a href=${link("usage", { prefix: segments.slice(0, index + 1).join(""), sort })}>${keyText(segment)}</a>`;
  return html`<nav class="path" aria-label="Levels"><a href=${link("usage", { sort })}>All keys</a>${segments.map(toLink)}</nav>`;
}

function Row({ usage, total, sort }) {
  const key = atob(usage.key ?? "");
  const share = Math.min(amount(usage, sort) / amount(total, sort) || 0, 1);
  return html`
    <tr>
      <td class="wide">
        <a href=${usage.is_prefix ? link("usage", { prefix: key, sort }) : link("keys", { key })}><${Key} bytes=${key} /></a>
      </td>
      <td class="share"><${Bar} fraction=${share} /><span class="muted">${count(share * 100)} %</span></td>
      ${Object.keys(COLUMNS).map((column) => html`<td class="number">${figure(usage, column)}</td>`)}
    </tr>
  `;
}
