// The view "Watchers": who watches what on any member, and how far behind each one is.

import { setParams, useLoad, useSession } from "../hooks.js";
import { count, dateTime, duration, plural, size } from "../lib/format.js";
import { describe, fromWire } from "../lib/ranges.js";
import { html } from "../preact.js";
import { Choice, PrefixInput, SortHeading, Stat } from "../widgets/controls.js";
import { Coverage } from "../widgets/coverage.js";
import { Empty, Notice, Problem } from "../widgets/notice.js";

const MAX_ROWS = 200;
/** The server visits every watcher for a response, so the pause grows with their number. */
const POLL_MS = 2000;
const POLL_MS_PER_WATCHER = 0.1;
/** A watcher stands out if it has been missing an event for this long. */
const SLOW_MS = 1000;

const STATES = {
  WATCHER_STATE_SYNCED: { label: "all sent", tone: "good", help: "The client may not have read its events yet" },
  WATCHER_STATE_UNSYNCED: { label: "catching up", tone: "warning", help: "Reads older events from history" },
  WATCHER_STATE_BLOCKED: { label: "blocked", tone: "danger", help: "Its stream has events that can't be sent yet" },
};

const SENDING = { label: "sending", tone: "good", help: "Its stream has new events, which aren't overdue yet" };

function stateOf(watcher) {
  if (watcher.state === "WATCHER_STATE_SYNCED" && watcher.lag_revisions) return SENDING;
  return STATES[watcher.state] ?? { label: "unknown", tone: "" };
}

/** `by` returns the value by which a column is sorted. Numbers are sorted from the largest one. */
const COLUMNS = {
  keys: { title: "Watches", by: (row) => row.keys },
  client: { title: "Client", by: (row) => `${row.user} ${row.agent} ${row.peer}` },
  member: { title: "Member", by: (row) => row.member },
  state: { title: "State", by: (row) => row.state.label },
  lag: { title: "Revisions behind", isNumeric: true, by: (row) => row.lagRevisions },
  delay: { title: "Time behind", isNumeric: true, by: (row) => row.lagMs },
  events: { title: "Events", isNumeric: true, by: (row) => row.events },
  bytes: { title: "Sent", isNumeric: true, by: (row) => row.bytes },
  age: { title: "Connected", isNumeric: true, by: (row) => row.ageMs },
};

async function loadWatchers(gateway, { prefix, isBehind, sort }, signal) {
  const request = {
    key_prefix: btoa(prefix),
    states: isBehind ? ["WATCHER_STATE_UNSYNCED", "WATCHER_STATE_BLOCKED"] : [],
    order: sort === "lag" ? "ORDER_LAG_REVISIONS" : "ORDER_LAG_TIME",
    limit: MAX_ROWS,
    cluster: true,
  };
  const {
    now_unix_ms,
    totals = {},
    watchers = [],
    streams = [],
    coverage = {},
  } = await gateway.call("introspection/watchers", request, signal);

  const { members = [] } = coverage;
  const number = (field) => Number(field ?? 0);
  const toRow = (watcher) => {
    const stream =
      streams.find(({ id, member_id }) => id === watcher.stream_id && member_id === watcher.member_id) ?? {};
    return {
      id: `${watcher.member_id}/${watcher.stream_id}/${watcher.watch_id}`,
      member: members.find(({ id }) => id === watcher.member_id)?.name ?? "",
      keys: describe(fromWire(watcher)),
      peer: stream.peer ?? "",
      user: stream.user ?? "",
      agent: stream.user_agent ?? "",
      state: stateOf(watcher),
      lagRevisions: number(watcher.lag_revisions),
      lagMs: number(watcher.lag_ms),
      // The server learns the time only when it reads the watcher's events from history.
      isLagUnknown: watcher.state !== "WATCHER_STATE_SYNCED" && !watcher.lag_ms && Boolean(watcher.lag_revisions),
      behindSinceMs: number(watcher.behind_since_unix_ms),
      events: number(watcher.events),
      bytes: number(watcher.bytes),
      openedMs: number(stream.opened_unix_ms),
      ageMs: number(now_unix_ms) - number(stream.opened_unix_ms),
    };
  };

  const behind = number(totals.unsynced) + number(totals.blocked);
  return {
    rows: watchers.map(toRow),
    coverage,
    members: members.length,
    responded: members.filter(({ error }) => !error).length,
    all: number(totals.synced) + behind,
    behind,
    blocked: number(totals.blocked),
    matching: number(totals.matching),
    streams: number(totals.streams),
    slowestMs: number(totals.slowest_lag_ms),
    slowestRevisions: number(totals.slowest_lag_revisions),
    heldBytes: number(totals.held_bytes),
  };
}

export function Watchers({ params: { prefix = "", only, client = "", sort, reverse } }) {
  const { gateway } = useSession();
  if (!Object.hasOwn(COLUMNS, sort)) sort = "delay";
  const load = (signal) => loadWatchers(gateway, { prefix, isBehind: only === "behind", sort }, signal);
  const { data, error } = useLoad(load, [prefix, only, sort], ({ all }) => POLL_MS + all * POLL_MS_PER_WATCHER);

  const { by, isNumeric = false } = COLUMNS[sort];
  const isDescending = isNumeric !== Boolean(reverse);
  const rows = (data?.rows ?? [])
    .filter(({ user, peer, agent }) => `${user} ${peer} ${agent}`.toLowerCase().includes(client.toLowerCase()))
    .sort((a, b) => (Number(by(a) > by(b)) - Number(by(a) < by(b))) * (isDescending ? -1 : 1));

  let none = "No watchers";
  if (data?.rows.length > 0) none = "None of the listed watchers has this client";
  else if (data?.all > 0) none = "No watcher passes the filters";

  const heading = ([name, { title, isNumeric }]) => html`
    <${SortHeading} isNumeric=${isNumeric} order=${name === sort && (isDescending ? "descending" : "ascending")}
      onSort=${() => setParams({ sort: name, reverse: name === sort && !reverse }, { replace: true })}>${title}<//>
  `;

  return html`
    <${Problem} error=${error} />
    <${Coverage} coverage=${data?.coverage} />
    <${Totals} data=${data} />
    <section class="card list" aria-label="List of watchers">
      <div class="toolbar">
        <${PrefixInput} prefix=${prefix} label="Filter by prefix" />
        <input type="search" aria-label="Filter by client" placeholder="Filter by client" value=${client}
          onInput=${(event) => setParams({ client: event.target.value }, { replace: true })} />
        <${Choice} label="State" options=${{ all: "All", behind: "Behind" }} value=${only ?? "all"}
          onChange=${(only) => setParams({ only: only === "all" ? null : only })} />
      </div>
      ${
        data?.matching > data?.rows.length &&
        html`
        <${Notice}>These are the ${count(data.rows.length)} of ${count(data.matching)} watchers that are furthest behind. Sorting and the filter by client apply only to them.<//>`
      }
      <div class="scroll">
        <table class="stacked">
          <thead><tr>${Object.entries(COLUMNS).map(heading)}</tr></thead>
          <tbody>${rows.map((row) => html`<${Row} key=${row.id} ...${row} />`)}</tbody>
        </table>
        ${data && rows.length === 0 && html`<${Empty} title=${none}>${data.responded < data.members && "Not all members have responded."}<//>`}
      </div>
      <p class="footnote">The server knows what it has sent, but not what a client has read or applied.</p>
    </section>
  `;
}

function Totals({ data }) {
  const isPartial = data?.responded < data?.members;
  const atLeast = (text) => (isPartial ? `≥ ${text}` : text);
  const isTimeUnknown = data?.behind > 0 && data.slowestMs === 0;
  const revisions = data && plural(data.slowestRevisions, "revision");
  const members = data && `${isPartial ? `${data.responded} of ` : ""}${plural(data.members, "member")}`;

  return html`
    <div class="stats">
      <${Stat} label="Watchers" value=${data && atLeast(count(data.all))} note=${data && `in ${plural(data.streams, "stream")} on ${members}`} />
      <${Stat} label="With unsent events" value=${data && atLeast(count(data.behind))} note=${data?.blocked > 0 && `of which ${count(data.blocked)} blocked`} />
      <${Stat} label="Slowest" value=${data && atLeast(isTimeUnknown ? revisions : duration(data.slowestMs))} note=${data && !isTimeUnknown && `or ${revisions}`} />
      <${Stat} label="Memory for events" value=${data && atLeast(size(data.heldBytes))} />
    </div>
  `;
}

function Row({ keys, user, peer, agent, member, state, events, bytes, openedMs, ageMs, ...lag }) {
  const { lagRevisions, lagMs, isLagUnknown, behindSinceMs } = lag;
  return html`
    <tr class=${lagMs >= SLOW_MS || (isLagUnknown && ageMs >= SLOW_MS) ? "slow" : ""}>
      <td class="wide"><span class="key" title=${keys}>${keys}</span></td>
      <td class="client" title=${`${user} ${agent} ${peer}`.trim()}>${user && html`<span class="badge">${user}</span>`} ${agent.split(" ")[0]} <span class="muted">${peer}</span></td>
      <td class="member" data-label="on">${member}</td>
      <td class="condition" title=${state.help}><span class="dot ${state.tone}" />${state.label}</td>
      <td class="number lag ${lagRevisions > 0 ? "" : "minor"}" data-unit="revisions">${lagRevisions > 0 ? count(lagRevisions) : "–"}</td>
      <td class="number lag ${lagMs > 0 ? "" : "minor"}" data-unit="behind" title=${behindSinceMs ? `Behind since ${dateTime(behindSinceMs)}` : undefined}>
        ${lagMs > 0 ? duration(lagMs) : isLagUnknown ? "unknown" : "–"}
      </td>
      <td class="number minor">${count(events)}</td>
      <td class="number minor">${size(bytes)}</td>
      <td class="number minor" title=${dateTime(openedMs)}>${duration(ageMs)} ago</td>
    </tr>
  `;
}
