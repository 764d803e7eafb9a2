// One key: its versions, the value of one of them, and the difference between any two.

import { setParams, useLoad, useSession } from "../hooks.js";
import { dateTime, hexId, moment, size } from "../lib/format.js";
import { contains } from "../lib/ranges.js";
import { link } from "../lib/route.js";
import { FORMATS, formatsOf } from "../lib/values.js";
import { exists } from "../lib/writes.js";
import { html, useMemo, useState } from "../preact.js";
import { Diff, Value } from "../widgets/code.js";
import { Choice } from "../widgets/controls.js";
import { Export } from "../widgets/export.js";
import { Icon } from "../widgets/icon.js";
import { Key } from "../widgets/key.js";
import { Empty, Notice, Problem } from "../widgets/notice.js";

const FIRST_VERSIONS = 50;
/** Older versions can be reached with the time slider. */
const MAX_VERSIONS = 3200;

/** `newest` is the newest revision of the store. */
export function KeyPane({ params: { key, at, rev, base, show }, newest }) {
  const { store } = useSession();
  const { versions, error: listError, showOlder, end } = useVersions(key, newest);
  const upTo = rev ?? at ?? versions?.[0]?.revision;
  const { data: pair, error } = useLoad((signal) => upTo && loadPair(store, key, upTo, base, signal), [upTo, base]);

  const heading = html`
    <button class="quiet back" aria-label="Back to the tree" onClick=${() => setParams({ key: null, rev: null, base: null })}>
      <${Icon} name="back" />
    </button>
    <h1><${Key} bytes=${key} /></h1>
  `;
  if (!versions?.length) {
    return html`
      <div class="toolbar">${heading}</div>
      <${Problem} error=${listError} />
      ${versions && html`<${Empty} title="This key doesn't exist">The kept history has no version of it.<//>`}
    `;
  }

  const isDiff = show === "diff" || pair?.shown?.isDeleted;
  const toItem = (version) => html`
    <${VersionItem} key=${version.revision} version=${version} isShown=${version.revision === pair?.shown?.revision}
      isBase=${isDiff && version.revision === pair?.base?.revision} />
  `;

  return html`
    <div class="toolbar">
      ${heading}
      ${pair?.shown && html`<${Actions} ...${pair} current=${versions[0]} />`}
    </div>
    <div class="key-body">
      <ol class="versions scroll" aria-label="Versions">
        ${versions.map(toItem)}
        ${showOlder && html`<li><button class="more" onClick=${showOlder}>Show older</button></li>`}
        ${end && html`<li class="end muted">${end}</li>`}
      </ol>
      <div class="viewer">
        <${Problem} error=${error} />
        ${pair?.shown && html`<${Viewer} ...${pair} versions=${versions} show=${isDiff ? "diff" : show} />`}
        ${
          pair &&
          !pair.shown &&
          html`
          <${Empty} title="No version at revision ${upTo}">The key didn't exist yet, or that version is no longer kept.<//>`
        }
      </div>
    </div>
  `;
}

/**
 * Returns `{ versions, error, showOlder, end }`. The versions have no values. `showOlder` is set if there are more, and
 * `end` if the list ends before the key's creation.
 */
function useVersions(key, newest) {
  const { store } = useSession();
  const [limit, setLimit] = useState(FIRST_VERSIONS);
  const load = (limit) => (signal) => store.versions(key, { limit, keysOnly: true }, signal);
  // The list may be long, so it is read again only if the key has changed.
  const changed = useLoad(load(1), [newest]).data?.versions[0]?.revision;
  const { data, error } = useLoad(load(limit), [limit, changed]);

  const showOlder = data?.more && limit < MAX_VERSIONS && (() => setLimit(Math.min(limit * 4, MAX_VERSIONS)));
  const isCompacted = data?.versions.length > 0 && data.versions.at(-1).writes !== 1;
  const end = data?.more
    ? !showOlder && "Use the time slider for older versions"
    : isCompacted && "Older versions were compacted";
  return { versions: data?.versions, error, showOlder, end };
}

/** Returns the version at the revision `upTo`, the one before it, and the one with which to compare it. */
async function loadPair(store, key, upTo, baseRevision, signal) {
  const load = async (upTo) => (await store.versions(key, { upTo, limit: 1 }, signal)).versions[0];
  const shown = await load(upTo);
  const previous = shown && (await load(shown.revision - 1));
  return { shown, previous, base: baseRevision ? await load(baseRevision) : previous };
}

function VersionItem({ version, isShown, isBase }) {
  const { revision, unixMs, isDeleted, writes, user } = version;
  const choose = (event) =>
    setParams(event.shiftKey ? { base: revision, show: "diff" } : { rev: revision, base: null });

  return html`
    <li>
      <button class=${isBase ? "base" : ""} aria-current=${isShown} onClick=${choose}>
        <span class="revision">${revision}</span>
        ${isDeleted && html`<span class="badge delete">deleted</span>`}
        ${writes === 1 && html`<span class="badge create">created</span>`}
        <span class="size muted">${!isDeleted && size(version.size)}</span>
        <span class="when muted" title=${dateTime(unixMs)}>${moment(unixMs)}${user && ` · ${user}`}</span>
      </button>
    </li>
  `;
}

function Viewer({ shown, base, versions, show }) {
  const formats = useMemo(() => (shown.isDeleted ? [] : formatsOf(shown.value)), [shown]);
  const options = { ...Object.fromEntries(formats.map((name) => [name, FORMATS[name].label])), diff: "Diff" };
  const mode = Object.hasOwn(options, show) ? show : formats[0];

  const others = versions.filter(({ revision }) => revision !== shown.revision);
  if (base && !others.some(({ revision }) => revision === base.revision)) others.push(base);
  const baseChoice = html`
    <label class="muted">
      Compared with
      <select value=${base?.revision ?? ""} onChange=${(event) => setParams({ rev: shown.revision, base: event.target.value })}>
        ${!base && html`<option value="">nothing</option>`}
        ${others.map(({ revision, unixMs }) => html`<option value=${revision}>${revision} · ${moment(unixMs)}</option>`)}
      </select>
    </label>
  `;
  const onChange = (show) => setParams({ show: show === formats[0] ? null : show }, { replace: true });

  return html`
    <div class="toolbar">
      <${Choice} label="Format" options=${options} value=${mode} onChange=${onChange} />
      ${mode === "diff" && baseChoice}
      ${!shown.isDeleted && html`<${Export} version=${shown} format=${formats[0]} />`}
    </div>
    ${shown.isDeleted && html`<${Notice}>The key was deleted at revision ${shown.revision}.<//>`}
    ${mode === "diff" && !base && shown.writes !== 1 && html`<${Notice}>The version to compare with is no longer kept.<//>`}
    ${mode === "diff" ? html`<${Diff} before=${base} after=${shown} />` : html`<${Value} bytes=${shown.value} format=${mode} />`}
    <dl class="facts">
      <dt>Revision</dt><dd>${shown.revision}</dd>
      <dt>Time</dt><dd>${dateTime(shown.unixMs)}</dd>
      ${!shown.isDeleted && html`<dt>Version</dt><dd>${shown.writes}</dd>`}
      ${shown.lease && html`<dt>Lease</dt><dd><a href=${link("leases", { id: hexId(shown.lease) })}>${hexId(shown.lease)}</a></dd>`}
      ${shown.user && html`<dt>User</dt><dd>${shown.user}</dd>`}
    </dl>
  `;
}

/** The changes that can be made from the shown version. `current` is the newest version, without its value. */
function Actions({ shown, previous, current }) {
  const { access, isWritable, drafts } = useSession();
  const { key } = shown;
  if (!isWritable || !access.writable.some((range) => contains(range, key))) return null;

  const button = (label, action, base, target) =>
    html`<button onClick=${() => drafts.open({ action, key, base, target })}>${label}</button>`;

  if (shown.revision < current.revision) {
    return exists(shown) && button("Restore this version", "restore", current, shown);
  }

  // If the version before an update is no longer kept, there is nothing to go back to.
  const canUndo = exists(previous) || shown.writes === 1;
  return html`
    ${canUndo && button("Undo", "undo", shown, shown.writes === 1 ? null : previous)}
    ${exists(shown) && [button("Edit", "edit", shown, null), button("Delete", "delete", shown, null)]}
  `;
}
