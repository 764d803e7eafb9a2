// The view "Usage": the prefixes that fill the store or keep it busy.

import { setParams, useLoad, useSession } from "../hooks.js";
import { loadCluster } from "../lib/cluster.js";
import { count, plural, rate, size } from "../lib/format.js";
import { link } from "../lib/route.js";
import { html, useMemo, useState } from "../preact.js";
import { PrefixInput, SortHeading, Stat } from "../widgets/controls.js";
import { Coverage } from "../widgets/coverage.js";
import { Key, keyText } from "../widgets/key.js";
import { Empty, Notice, PrefixHint, Problem } from "../widgets/notice.js";
import { Alarms, NEARLY_FULL } from "./overview.js";

const MAX_ROWS = 50;
const MIN_POLL_MS = 2000;

const field = (name) => (usage) => Number(usage[name] ?? 0);
const [stored, history] = [field("stored_bytes"), field("history_bytes")];

/** The columns by their order in the protocol. `estimates` names the figures that the column is made of. */
const COLUMNS = {
  bytes: { title: "Total", amount: stored, format: size, estimates: ["stored"] },
  current: {
    title: "Current",
    amount: (usage) => Math.max(stored(usage) - history(usage), 0),
    format: size,
    estimates: ["stored", "history"],
  },
  history: { title: "History", amount: history, format: size, estimates: ["history"] },
  keys: { title: "Keys", amount: field("keys"), format: count, estimates: [] },
  versions: { title: "Versions", amount: field("versions"), format: count, estimates: [] },
  writes: {
    title: "Writes/s",
    amount: field("writes_per_minute"),
    format: (perMinute) => rate(perMinute / 60),
    estimates: ["writes"],
  },
  watchers: { title: "Watchers", amount: field("watchers"), format: count, estimates: ["watchers"] },
};

const isEstimated = (usage, column) => COLUMNS[column].estimates.some((name) => usage[`${name}_estimated`]);

function figure(usage, column) {
  const text = COLUMNS[column].format(COLUMNS[column].amount(usage));
  if (!isEstimated(usage, column)) return text;
  return column === "watchers" ? `≥ ${text}` : html`<span title="Estimated from a sample">~${text}</span>`;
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
  const { data: cluster } = useLoad(
    (signal) => loadCluster(gateway, signal),
    [],
    () => MIN_POLL_MS,
  );

  const { total = {}, rows = [], others, unexplained_bytes = 0 } = data ?? {};
  const hasEstimates = [total, ...rows].some((usage) => isEstimated(usage, "current"));
  const rest = (label, usage) => html`<${Row} usage=${usage} total=${total} sort=${sort} label=${label} />`;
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
    <${Alarms} cluster=${cluster} hasLink=${false} />
    <${Coverage} coverage=${data?.coverage} />
    <${Summary} data=${data} />
    <section class="card list" aria-label="Prefixes">
      <div class="toolbar">
        <${PrefixInput} prefix=${prefix} label="Prefix" />
        <${Path} prefix=${atob(total.key ?? "")} sort=${sort} />
        ${exactButton}
      </div>
      <div class="scroll">
        <table class="stacked">
          <thead><tr><th>Prefix or key</th><th>Share</th>${Object.entries(COLUMNS).map(toHeading)}</tr></thead>
          <tbody>${rows.map((usage) => html`<${Row} key=${usage.key + usage.is_prefix} usage=${usage} total=${total} sort=${sort} />`)}${others && rest("All others", others)}</tbody>
        </table>
        ${data && rows.length === 0 && html`<${Empty} title="No keys and no history with this prefix"><${PrefixHint} prefix=${prefix} /><//>`}
      </div>
      ${unexplained_bytes > 0 && html`<p class="footnote">${size(Number(unexplained_bytes))} are in no row: a compaction is about to free them, or the sample has missed them.</p>`}
    </section>
  `;
}

function Summary({ data }) {
  const { total = {} } = data ?? {};
  const [used, quota, leases] = ["used_bytes", "quota_bytes", "lease_bytes"].map((name) => field(name)(data ?? {}));
  const isWhole = !total.key;

  const limit = quota > 0 ? `of ${size(quota)}` : "without a quota";
  const scope = isWhole ? "" : " in this prefix";
  const stat = (label, column, note, tone) =>
    html`<${Stat} label=${label} tone=${tone} value=${data && figure(total, column)} note=${data && note} />`;
  const advice = isWhole
    ? html`A compaction would free ${figure(total, "history")}: <code>stentorctl compaction now</code> discards the history of all keys.${" "}
        <code>compaction 1h</code> keeps the last hour, and frees only what is older.`
    : "The figures below cover only this prefix.";

  return html`
    ${
      quota > 0 &&
      used >= quota * NEARLY_FULL &&
      html`<${Notice} tone="warning" action=${!isWhole && html`<a href=${link("usage")}>What fills the store?</a>`}>
        The store has used ${count((used / quota) * 100)} % of its quota. ${advice}
      <//>`
    }
    <div class="stats">
      <${Stat} label="Whole store" value=${data && size(used)} note=${data && limit + (leases > 0 ? `, with ${size(leases)} for leases` : "")} />
      ${stat(`Current${scope}`, "current", `in ${plural(Number(total.keys ?? 0), "key")}`, "accent")}
      ${stat(`History${scope}`, "history", "a compaction would free it", "history")}
      ${stat(`Writes per second${scope}`, "writes")}
    </div>
  `;
}

/** Links to the levels above a prefix. */
function Path({ prefix, sort }) {
  const segments = prefix.match(/\/*[^/]+\/?/g) ?? [];
  const toLink = (segment, index) =>
    html`<a href=${link("usage", { prefix: segments.slice(0, index + 1).join(""), sort })}>${keyText(segment)}</a>`;
  return html`<nav class="path" aria-label="Levels"><a href=${link("usage", { sort })}>All keys</a>${segments.map(toLink)}</nav>`;
}

/** A row with a `label` stands for several prefixes. */
function Row({ usage, total, sort, label }) {
  const key = atob(usage.key ?? "");
  const { amount } = COLUMNS[sort];
  const share = Math.min(amount(usage) / amount(total) || 0, 1);
  const past =
    share * (sort === "history" ? 1 : sort === "bytes" ? Math.min(history(usage) / stored(usage) || 0, 1) : 0);

  const target = usage.is_prefix ? link("usage", { prefix: key, sort }) : link("keys", { key });
  const toCell = ([column, { title }], index) =>
    html`<td class="number ${index > 2 && column !== sort ? "minor" : ""}" data-label=${title}>${figure(usage, column)}</td>`;

  return html`
    <tr>
      <td class="wide">${label ? html`<span class="muted">${label}</span>` : html`<a href=${target}><${Key} bytes=${key} /></a>`}</td>
      <td class="share">
        <span class="bar" aria-hidden="true">
          <span style=${{ width: `${(share - past) * 100}%` }} /><span class="history" style=${{ width: `${past * 100}%` }} />
        </span>
        <span class="muted">${count(share * 100)} %</span>
      </td>
      ${Object.entries(COLUMNS).map(toCell)}
    </tr>
  `;
}
