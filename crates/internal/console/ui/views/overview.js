// The cluster at a glance: writes, members, storage and alarms.

import { useLoad, useSession } from "../hooks.js";
import { addPoint, loadCluster, rates } from "../lib/cluster.js";
import { count, rate, size, timeOfDay } from "../lib/format.js";
import { html, useRef, useState } from "../preact.js";
import { RateChart } from "../widgets/chart.js";
import { Bar, Stat } from "../widgets/controls.js";
import { Notice, Problem } from "../widgets/notice.js";

const POLL_MS = 2000;
/** From this part of the quota on, the bar is a warning. */
const NEARLY_FULL = 0.8;

export function Overview() {
  const { gateway, store } = useSession();
  const points = useRef([]);
  async function load(signal) {
    const cluster = await loadCluster(gateway, signal);
    points.current = await addPoint(store, points.current, { unixMs: Date.now(), revision: cluster.revision }, signal);
    return { ...cluster, rates: rates(points.current) };
  }
  const { data: cluster, error } = useLoad(load, [], () => POLL_MS);

  return html`
    <${Problem} error=${error} />
    ${cluster?.alarms.map((alarm) => html`<${Notice} tone="danger">Alarm: ${alarm}<//>`)}
    <div class="overview ${error ? "stale" : ""}">
      <${Writes} rates=${cluster?.rates ?? []} />
      <section class="card stat members" aria-label="Members">
        <h2>Members</h2>
        <ul>${cluster?.members.map((member) => html`<${Member} key=${member.id} ...${member} />`)}</ul>
      </section>
      <${Storage} cluster=${cluster} />
    </div>
  `;
}

function Writes({ rates }) {
  const [pointed, setPointed] = useState(null);
  const shown = rates[pointed] ?? rates.at(-1);
  const note = rates[pointed] && `at ${timeOfDay(shown.unixMs)}`;
  return html`
    <${Stat} label="Writes per second" value=${shown && rate(shown.perSecond)} note=${note}>
      <${RateChart} rates=${rates} onPoint=${setPointed} />
    <//>
  `;
}

function Member({ name, isSelf, isLeader, isLearner, isReachable, lagEntries }) {
  const lag = lagEntries === null ? "lag unknown" : lagEntries > 0 ? `${count(lagEntries)} behind` : "up to date";
  return html`
    <li>
      <span class="dot ${isReachable === false ? "danger" : isReachable ? "good" : ""}" />
      <span class="name">${name}</span>
      ${isLeader && html`<span class="badge accent">leader</span>`}
      ${isLearner && html`<span class="badge">learner</span>`}
      ${isSelf && html`<span class="badge self" title="This member serves the page">connected</span>`}
      <span class="lag muted" title="Committed log entries that the member doesn't have yet">
        ${isReachable === false ? "unreachable" : lag}
      </span>
    </li>
  `;
}

function Storage({ cluster }) {
  if (!cluster) return html`<${Stat} label="Storage" />`;
  const { usedBytes, quotaBytes, revision, alarms } = cluster;
  const fraction = quotaBytes > 0 ? usedBytes / quotaBytes : 0;
  return html`
    <${Stat} label="Storage" value=${size(usedBytes)} note=${quotaBytes > 0 && `of ${size(quotaBytes)}`}>
      <${Bar} fraction=${fraction} tone=${fraction >= NEARLY_FULL ? "warning" : ""} />
      <dl>
        <dt>Revision</dt><dd>${count(revision)}</dd>
        <dt>Alarms</dt><dd>${alarms.length || "none"}</dd>
      </dl>
    <//>
  `;
}
