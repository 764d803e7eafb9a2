// The view "Live": changes as they happen.

import { setParams, useLoad, useSession, useTask } from "../hooks.js";
import { kindOfWrite } from "../lib/changes.js";
import { Feed } from "../lib/feed.js";
import { dateTime, size, stamp, timeOrDay } from "../lib/format.js";
import { describe, within } from "../lib/ranges.js";
import { link } from "../lib/route.js";
import { preview } from "../lib/values.js";
import { html, useMemo, useRef, useState } from "../preact.js";
import { Diff, Spans } from "../widgets/code.js";
import { PrefixInput } from "../widgets/controls.js";
import { Icon } from "../widgets/icon.js";
import { Key } from "../widgets/key.js";
import { Empty, Notice, PrefixHint, Problem } from "../widgets/notice.js";
import { Overview } from "./overview.js";

const MAX_ROWS = 500;
/** Rows keep values up to this size, to show them after they have left the history. */
const MAX_KEPT_BYTES = 64 * 1024;

const STATES = {
  connecting: { label: "Connecting", tone: "" },
  live: { label: "Live", tone: "good" },
  paused: { label: "Paused", tone: "" },
  sampling: { label: "Sampling", tone: "warning" },
  reconnecting: { label: "Reconnecting", tone: "danger" },
  failed: { label: "Stopped", tone: "danger" },
};

export function Live({ params: { prefix = "", from } }) {
  const ranges = within(useSession().access.readable, prefix);
  const index = Math.max(
    ranges.findIndex(({ key }) => key === from),
    0,
  );
  const { rows, state, error, oldest } = useFeed(ranges[index]);

  // While the list is paused, the feed continues, and these rows are shown instead of its own.
  const [paused, setPaused] = useState(null);
  const frozen = paused?.feed === JSON.stringify(ranges[index]) ? paused : null;
  const pause = (openId) => setPaused({ feed: JSON.stringify(ranges[index]), rows: frozen?.rows ?? rows, openId });
  const shown = frozen?.rows ?? rows;

  // A row must not move away between pressing and releasing the button.
  const holdStill = () => frozen || pause(null);
  const onClick = (event) => {
    const id = Number(event.target.closest("[data-id]")?.dataset.id);
    if (id) pause(id === frozen?.openId ? null : id);
  };

  const rangeChoice = html`
    <select aria-label="Keys that you may read" value=${index}
      onChange=${(event) => setParams({ from: ranges[event.target.value].key })}>
      ${ranges.map((range, index) => html`<option value=${index}>${describe(range)}</option>`)}
    </select>
  `;

  const { label, tone } = STATES[frozen && state === "live" ? "paused" : state];
  const isCut = oldest?.revision > 1;

  let none = "No changes yet";
  if (!oldest) none = "No changes in the part of history that was searched";
  else if (isCut) none = `No changes since ${stamp(oldest)}`;

  let end = "There are no earlier changes";
  if (!oldest || shown.length >= MAX_ROWS) {
    end = html`Earlier changes are not listed. <a href=${link("changes", { prefix })}>Compare two moments</a>`;
  } else if (isCut) {
    end = `History starts at ${stamp(oldest)}`;
  }

  return html`
    <${Overview} />
    <section class="card feed" aria-label="Changes">
      <div class="toolbar">
        <${PrefixInput} prefix=${prefix} label="Filter by prefix" />
        ${ranges.length > 0 && (ranges.length > 1 || ranges[0].key !== prefix) && rangeChoice}
        <span class="state" role="status"><span class="dot ${tone}" />${label}</span>
        <button class=${frozen ? "primary" : ""} onClick=${() => (frozen ? setPaused(null) : pause(null))}>
          <${Icon} name=${frozen ? "play" : "pause"} />${frozen ? "Resume" : "Pause"}
        </button>
      </div>
      <${Problem} error=${state === "failed" && error} />
      ${
        state === "sampling" &&
        html`
        <${Notice} tone="warning">
          Changes come faster than they can be read, so this is a sample. Filter by a longer prefix to see all of them.
        <//>`
      }
      <ol class="scroll" onMouseDown=${holdStill} onClick=${onClick}>
        ${shown.map((row) => (row.id === frozen?.openId ? html`<${Change} key=${row.id} ...${row} isOpen />` : row.node))}
        ${shown.length > 0 && html`<li class="gap end">${end}</li>`}
      </ol>
      ${ranges.length === 0 && html`<${Empty} title="You may not read any key with this prefix" />`}
      ${state === "live" && shown.length === 0 && html`<${Empty} title=${none}>${(!oldest || isCut) && "Earlier ones are unknown. "}New ones appear here.<${PrefixHint} prefix=${prefix} /><//>`}
    </section>
  `;
}

/** Returns `{ rows, state, error, oldest }`, with the newest row first. */
function useFeed(range) {
  const { store } = useSession();
  const [, setSnapshot] = useState();
  const lastId = useRef(0);

  const current = useMemo(() => {
    const current = { rows: [], state: range ? "connecting" : "failed" };
    let isScheduled = false;

    // Renders at most once per frame.
    function update(fields) {
      Object.assign(current, fields);
      if (isScheduled) return;
      isScheduled = true;
      requestAnimationFrame(() => {
        isScheduled = false;
        setSnapshot({});
      });
    }

    const add = (rows) => update({ rows: [...rows.reverse(), ...current.rows].slice(0, MAX_ROWS) });
    current.feed = new Feed(store, range, {
      start: (oldest) => update({ oldest }),
      changes: (versions) => add(versions.slice(-MAX_ROWS).map((version) => changeRow(++lastId.current, version))),
      gap: (gap) => add([{ id: ++lastId.current, node: html`<${Gap} key=${lastId.current} ...${gap} />` }]),
      state: (state, error) => update({ state, error }),
    });
    return current;
  }, [range?.key, range?.end]);

  useTask((signal) => range && current.feed.run(signal), [current]);
  return current;
}

/** A row holds its node, which Preact then doesn't render again. */
function changeRow(id, version) {
  const kept = version.size > MAX_KEPT_BYTES ? { ...version, value: null } : version;
  const spans = version.size > MAX_KEPT_BYTES ? [{ text: "large value", kind: "aside" }] : preview(version.value);
  const row = { id, version: kept, spans };
  return { ...row, node: html`<${Change} key=${id} ...${row} />` };
}

function Change({ id, version, spans, isOpen = false }) {
  const type = kindOfWrite(version);
  return html`
    <li class="change">
      <button data-id=${id} aria-expanded=${isOpen}>
        <time class="muted" title=${dateTime(version.unixMs)}>${version.unixMs ? timeOrDay(version.unixMs) : "–"}</time>
        <span class="revision muted">${version.revision}</span>
        <span class="badge ${type}">${type}</span>
        <${Key} bytes=${version.key} />
        <span class="preview"><${Spans} spans=${spans} /></span>
        <span class="size muted">${!version.isDeleted && size(version.size)}</span>
      </button>
      ${isOpen && html`<${Details} version=${version} />`}
    </li>
  `;
}

/** Compares a change with the version before it. */
function Details({ version }) {
  const { store } = useSession();
  const { key, revision } = version;
  const { data, error } = useLoad((signal) => store.versions(key, { upTo: revision, limit: 2 }, signal), []);
  if (!data && !error) return null;

  const [stored, before] = data?.versions[0]?.revision === revision ? data.versions : [];
  const after = version.value === null ? stored : version;
  return html`
    <div class="details">
      ${after && !before && after.writes !== 1 && html`<${Notice}>The version before this one is no longer kept, so what has changed is unknown.<//>`}
      ${after ? html`<${Diff} before=${before} after=${after} />` : html`<${Empty} title="The value is no longer kept" />`}
      <p>
        <a href=${link("keys", { key, rev: revision, show: "diff" })}>All versions of this key</a>
        ${stored?.user && html`<span class="muted">Changed by ${stored.user}</span>`}
      </p>
    </div>
  `;
}

function Gap({ reason, from, to }) {
  const revisions = from === to ? `revision ${from}` : `revisions ${from} to ${to}`;
  const text = {
    compacted: `Changes may be missing: ${revisions} had been compacted`,
    skipped: `Skipped changes in ${revisions}`,
    replaced: `The store has gone back, for example to a backup, and no longer has ${revisions}`,
  };
  return html`<li class="gap ${reason}">${text[reason]}</li>`;
}
