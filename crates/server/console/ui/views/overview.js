// The cluster at a glance: writes, members, storage and alarms.

import { useLoad, useSession } from "../hooks.js";
import { addPoint, describeLag, isRelaying, loadCluster, rates } from "../lib/cluster.js";
import { count, rate, size, timeOfDay } from "../lib/format.js";
import { link } from "../lib/route.js";
import { html, useRef, useState } from "../preact.js";
import { RateChart } from "../widgets/chart.js";
import { Bar, Stat } from "../widgets/controls.js";
import { Notice, Problem } from "../widgets/notice.js";

const POLL_MS = 2000;
/** From this part of the quota on, the bar is a warning. */
export const NEARLY_FULL = 0.8;

function useCluster(request, pollMs = POLL_MS) {
  const { gateway } = useSession();
  return useLoad(
    (signal) => loadCluster(gateway, signal, request),
    [],
    () => pollMs,
  );
}

/** Like `useCluster`, but also recognises a relay with the ID of a member of its source, as with default peer URLs. */
export function useMembers(request, pollMs) {
  const { data, error } = useCluster(request, pollMs);
  const { data: isRelay } = useLoad((signal) => data && isRelaying(signal), [Boolean(data)]);
  if (!data || !isRelay) return { data, error };
  return { data: { ...data, isRelay, members: data.members.map((member) => ({ ...member, isSelf: false })) }, error };
}

export function Overview() {
  const { data: cluster, error } = useMembers();
  return html`
    <${Problem} error=${error} />
    <${Alarms} cluster=${cluster} />
    <div class="overview ${error ? "stale" : ""}">
      <${Writes} />
      <section class="card stat members" aria-label="Members">
        <h2><a href=${link("cluster")}>${cluster?.isRelay ? "Members of the source" : "Members"}</a></h2>
        ${cluster?.members.length === 0 && "A relay can't show the members of etcd."}
        <ul tabindex="0">${cluster?.members.map((member) => html`<${Member} key=${member.id} member=${member} />`)}</ul>
      </section>
      <${Storage} cluster=${cluster} />
    </div>
  `;
}

export function Alarms({ cluster, hasLink = true }) {
  const toNotice = (alarm) => html`
    <${Notice} tone="danger" action=${hasLink && alarm.startsWith("NOSPACE") && html`<a href=${link("usage")}>What fills the store?</a>`}>Alarm: ${alarm}<//>
  `;
  return cluster?.alarms.map(toNotice);
}

/** The alarms, for a view that needs nothing else of the cluster. */
export function CurrentAlarms() {
  return html`<${Alarms} cluster=${useCluster().data} />`;
}

/** Loads by itself, since the first chart needs many calls, for which nothing else should wait. */
function Writes() {
  const { store } = useSession();
  const points = useRef([]);

  async function load(signal) {
    const revision = await store.revision(signal);
    points.current = await addPoint(store, points.current, { unixMs: Date.now(), revision }, signal);
    return rates(points.current);
  }
  const { data = [] } = useLoad(load, [], () => POLL_MS);

  const [pointed, setPointed] = useState(null);
  const shown = data[pointed] ?? data.at(-1);
  const note = data[pointed] && `at ${timeOfDay(shown.unixMs)}`;
  return html`
    <${Stat} label="Writes per second" value=${shown && rate(shown.perSecond)} note=${note}>
      <${RateChart} rates=${data} pointed=${pointed} onPoint=${setPointed} />
    <//>
  `;
}

export function MemberName({ name, isSelf, isReachable }) {
  return html`
    <span class="dot ${isReachable ? "good" : "danger"}" />
    <span class="name">${name}</span>
    ${isSelf && html`<span class="badge self" title="This member serves the page">connected</span>`}
  `;
}

function Member({ member }) {
  return html`
    <li>
      <${MemberName} ...${member} />
      ${member.isLeader && html`<span class="badge accent">leader</span>`}
      ${member.isLearner && html`<span class="badge">learner</span>`}
      <span class="lag muted" title="Committed log entries that the member doesn't have yet">${describeLag(member)}</span>
    </li>
  `;
}

function Storage({ cluster }) {
  if (!cluster) return html`<${Stat} label="Storage" />`;
  const { usedBytes, quotaBytes, revision, alarms, isRelay } = cluster;
  const fraction = quotaBytes > 0 ? usedBytes / quotaBytes : 0;

  return html`
    <${Stat} label=${isRelay ? "Storage of this relay" : "Storage"} value=${size(usedBytes)} note=${quotaBytes > 0 && `of ${size(quotaBytes)}`}>
      <${Bar} fraction=${fraction} tone=${fraction >= NEARLY_FULL ? "warning" : ""} />
      <dl>
        <dt>Revision</dt><dd>${count(revision)}</dd>
        <dt>Alarms</dt><dd>${alarms.length || "none"}</dd>
      </dl>
    <//>
  `;
}
