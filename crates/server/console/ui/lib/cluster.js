// The state of the cluster, and its rate of writes.

import { count, hexId } from "./format.js";
import { Code } from "./gateway.js";

/** Time span of the write rate. */
export const RATE_WINDOW_MS = 120_000;
/** Distance between the points that are read from history, for times at which the page wasn't looking. */
const BACKFILL_STEP_MS = 5000;

/** Returns the state as this member sees it. Works without a quorum. With `details`, it also asks the other members. */
export async function loadCluster(gateway, signal, request = {}) {
  const [status, listed] = await Promise.all([
    gateway.call("maintenance/status", {}, signal),
    loadMembers(gateway, signal, request),
  ]);

  const members = listed
    .map((member) => ({
      ...member,
      name: member.name || hexId(member.id),
      isSelf: member.id === status.header.member_id,
    }))
    .sort((a, b) => a.name.localeCompare(b.name));

  return {
    revision: Number(status.header.revision),
    usedBytes: Number(status.dbSize ?? 0),
    quotaBytes: Number(status.dbSizeQuota ?? 0),
    members,
    // A relay reports its own status, but the members of its source.
    isRelay: !members.some(({ isSelf }) => isSelf),
    alarms: (status.errors ?? []).map((error) => describeAlarm(error, members)),
  };
}

/** Returns whether the server follows a source. The gateway has no call for this, so it reads the metrics. */
export async function isRelaying(signal) {
  const response = await fetch("../metrics", { signal });
  return /^stentor_relay_connected 1/m.test(await response.text());
}

/** Returns the members, or none at a relay of etcd. `lagEntries` is null if it is unknown. */
export async function loadMembers(gateway, signal, request = {}) {
  try {
    const { members = [] } = await gateway.call("introspection/members", request, signal);
    return members.map((member) => ({
      id: member.id,
      name: member.name,
      isLeader: member.is_leader ?? false,
      isLearner: member.is_learner ?? false,
      isReachable: member.reachable ?? false,
      lagEntries: member.lag_unknown ? null : Number(member.lag_entries ?? 0),
      urls: member.client_urls ?? [],
      details: member.details,
      lacksHistory: member.lacks_history ?? false,
    }));
  } catch (error) {
    if (error.code !== Code.UNIMPLEMENTED) throw error;
    return [];
  }
}

/** Says how many committed log entries a member doesn't have yet. */
export function describeLag({ isReachable, lagEntries }) {
  if (!isReachable) return "unreachable";
  return lagEntries === null ? "lag unknown" : lagEntries > 0 ? `${count(lagEntries)} behind` : "up to date";
}

/** Says where to find the history that this member lacks. Returns null if it lacks none. */
export function describeShortHistory(members) {
  const own = members.find(({ isSelf }) => isSelf);
  if (!own?.lacksHistory) return null;

  const startOf = ({ details }) => Number(details?.history_start_revision ?? Infinity);
  const [longest] = [...members].sort((a, b) => startOf(a) - startOf(b));
  return (
    `This member's history starts at revision ${startOf(own)}. To see or undo earlier changes, ` +
    `open the console of ${longest.name}, whose history starts at revision ${startOf(longest)}.`
  );
}

/** Explains one of the `errors` of a status response. */
export function describeAlarm(error, members) {
  const [, id, alarm] = /memberID:(\d+) alarm:(\w+)/.exec(error) ?? [];
  if (!alarm) return error.replace(/^etcdserver: /, "");

  const name = members.find((member) => member.id === id)?.name ?? hexId(id);
  const meaning = { NOSPACE: ": out of space, so puts are refused", CORRUPT: ": its data differs from the others" };
  return `${alarm} on ${name}${meaning[alarm] ?? ""}`;
}

/** Adds a point `{ unixMs, revision }` to the earlier ones, and fills the time between them from history. */
export async function addPoint(store, points, point, signal) {
  const kept = points.filter(({ unixMs }) => unixMs >= point.unixMs - RATE_WINDOW_MS && unixMs < point.unixMs);
  const missingMs = kept.length > 0 ? point.unixMs - kept.at(-1).unixMs - BACKFILL_STEP_MS : RATE_WINDOW_MS;

  const older = [];
  try {
    for (let agoMs = BACKFILL_STEP_MS; agoMs <= missingMs; agoMs += BACKFILL_STEP_MS) {
      const { at } = await store.resolve({ ago_ms: agoMs }, signal);
      older.unshift({ unixMs: point.unixMs - agoMs, revision: Math.min(at.revision, point.revision) });
      // The store didn't exist yet.
      if (at.unixMs === 0) break;
    }
  } catch {
    // History doesn't go back that far, so the chart is shorter.
  }

  return [...kept, ...older, point];
}

/** Returns the revisions per second up to each point but the first. */
export function rates(points) {
  return points.slice(1).map(({ unixMs, revision }, index) => ({
    unixMs,
    perSecond: (Math.max(revision - points[index].revision, 0) * 1000) / (unixMs - points[index].unixMs),
  }));
}
