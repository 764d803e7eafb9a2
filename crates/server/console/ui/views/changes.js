// The view "Changes": how the keys differ between two moments, who has changed them, and the way back.

import { setParams, useLoad, useScan, useSession } from "../hooks.js";
import { groupByAuthor, hasLease, isChangedAfter, kindOf, loadSpan, tally, tallyFolders } from "../lib/changes.js";
import { count, dateTime, duration, moment, plural, stamp } from "../lib/format.js";
import { acrossRanges, within } from "../lib/ranges.js";
import { link } from "../lib/route.js";
import { html, useEffect, useMemo, useRef, useState } from "../preact.js";
import { Diff } from "../widgets/code.js";
import { Avatar, Choice, PrefixInput, Progress } from "../widgets/controls.js";
import { Icon } from "../widgets/icon.js";
import { Key, keyText } from "../widgets/key.js";
import { Empty, Notice, PrefixHint, Problem } from "../widgets/notice.js";
import { CurrentAlarms } from "./overview.js";
import { RestoreDialog } from "./restore-dialog.js";

const PRESETS = { "5m": "5 min", "15m": "15 min", "1h": "1 h", "1d": "1 d" };
const KINDS = { create: "added", update: "changed", delete: "deleted" };
/** The comparison pauses after this many differences. */
const DIFFERENCES_PER_STEP = 10_000;
const GROUPS_PER_STEP = 20;
/** A group with up to this many keys shows their values. A larger one starts with so many names. */
const SMALL_GROUP = 5;
/** Only so many groups show values at once, since each key needs two calls. */
const OPEN_GROUPS = 6;
const MAX_FACETS = 8;
/** So many writes of a key are listed. */
const MAX_WRITES = 4;
/** The view looks for newer changes this often. */
const POLL_MS = 2500;

export function Changes({ params: { prefix = "", since = "1h", until = "now", user, leased } }) {
  const { store } = useSession();
  const [round, setRound] = useState(0);
  const [restore, setRestore] = useState(null);
  const [written, setWritten] = useState(null);

  // "10m" and "now" move on, so they are resolved once for each question: what the user has selected must stay what it was.
  const cache = useMemo(() => ({}), [since, until, prefix, round]);
  const { data: span, error } = useLoad(
    async (signal) =>
      (cache.span ??= { ...(await loadSpan(store, since, until, signal)), prefix, endsNow: until === "now" }),
    [cache],
  );
  const refresh = () => setRound((round) => round + 1);

  function onWritten(outcome) {
    setWritten(outcome);
    refresh();
  }

  function choose(since, until) {
    setParams({ since, until: until === "now" ? null : until });
    refresh();
  }

  function submit(event) {
    event.preventDefault();
    const { since, until } = Object.fromEntries(new FormData(event.target));
    choose(since.trim(), until.trim());
  }

  const field = (name, label, value) => html`
    <label><span class="muted">${label}</span>
      <input key=${value} name=${name} defaultValue=${value} autocapitalize="off" autocomplete="off" spellcheck=${false}
        title="A time ago such as 10m, a time such as 09:30 or 2026-12-24 09:30, a revision, or now" /></label>
  `;
  const undo = () => setRestore({ keys: written.keys, target: written.base, seen: written.revision ?? Infinity });

  return html`
    <${CurrentAlarms} />
    <section class="card toolbar span" aria-label="What to compare">
      <${PrefixInput} prefix=${prefix} label="Filter by prefix" />
      <${Choice} label="The last" options=${PRESETS} value=${until === "now" && since} onChange=${(since) => choose(since, "now")} />
      <form onSubmit=${submit}>${field("since", "From", since)}${field("until", "to", until)}<button>Compare</button></form>
    </section>
    <${Problem} error=${error} />
    ${
      written &&
      html`<${Notice} tone=${written.revision ? "good" : "warning"} action=${html`<button onClick=${undo}>Undo the restore…</button>`}>
        ${
          written.revision
            ? `Restored ${plural(written.keys.length, "key")} at revision ${written.revision}.`
            : `The restore has stopped halfway. Revision ${written.base} is the state before it.`
        }
      <//>`
    }
    ${span?.isCut && html`<${Notice} tone="warning">History starts at ${stamp(span.from)}. Earlier changes were compacted, and are not shown.<//>`}
    ${span?.doubt === "unreliable" && html`<${Notice} tone="warning">The revision of the first moment is uncertain, for example because a clock has jumped.<//>`}
    ${
      span &&
      html`<${Comparison} key=${JSON.stringify(span)} span=${span} user=${user}
        showsLeased=${Boolean(leased)} onRestore=${setRestore} onRefresh=${refresh} />`
    }
    ${restore && html`<${RestoreDialog} restore=${restore} onWritten=${onWritten} onClose=${() => setRestore(null)} />`}
  `;
}

/** Returns `{ nowMs, isOutdated }`: the server's time, and whether keys have changed since a span that ended "now". */
function usePresent(span, ranges) {
  const { store } = useSession();
  const present = useRef(null);

  async function load(signal) {
    // The span is new at first. Asking at once would let steady writes refresh an empty list without a pause.
    if (!present.current) return (present.current = { nowMs: span.nowMs, revision: span.to.revision });

    const { newest, nowMs } = await store.resolve({}, signal);
    let { revision, isOutdated } = present.current;
    isOutdated ||=
      span.endsNow && newest.revision > revision && (await isChangedAfter(store, ranges, revision, signal));
    return (present.current = { nowMs, revision: newest.revision, isOutdated });
  }
  return useLoad(load, [], () => POLL_MS).data ?? { nowMs: span.nowMs };
}

function Comparison({ span, user, showsLeased, onRestore, onRefresh }) {
  const { store, access } = useSession();
  const { prefix } = span;
  const ranges = within(access.readable, prefix);
  const options = { from: span.from.revision, to: span.to.revision, keysOnly: true };
  const read = acrossRanges(ranges, (range, signal) => store.diff(range, options, signal));
  const scan = useScan(read, [], DIFFERENCES_PER_STEP);

  // A list must not move while the user reads it, but an empty one can catch up by itself.
  const { nowMs, isOutdated } = usePresent(span, ranges);
  const isEmpty = scan.isDone && scan.items.length === 0;
  useEffect(() => void (isOutdated && isEmpty && onRefresh()), [isOutdated, isEmpty]);

  const [selected, setSelected] = useState(new Set());
  const [limit, setLimit] = useState(GROUPS_PER_STEP);

  const { leased, candidates, shown, groups } = useMemo(() => {
    const candidates = scan.items.filter((difference) => showsLeased || !hasLease(difference));
    const shown = candidates.filter(({ last }) => !user || last.user === user);
    return { leased: scan.items.filter(hasLease).length, candidates, shown, groups: groupByAuthor(shown) };
  }, [scan.items, user, showsLeased]);
  if (ranges.length === 0) return html`<${Empty} title="You may not read any key with this prefix" />`;

  const selection = {
    has: (key) => selected.has(key),
    set(keys, isSelected) {
      const next = new Set(selected);
      for (const key of keys) next[isSelected ? "add" : "delete"](key);
      setSelected(next);
    },
  };
  const restorable = keysToRestore(shown);
  const chosen = restorable.filter(selection.has);
  const restore = (keys, target, more) => onRestore({ keys, target, seen: span.to.revision, ...more });
  const all = scan.isDone ? "all" : `these ${count(restorable.length)}`;

  const toCount = ([kind, text]) => {
    const number = shown.filter((difference) => kindOf(difference) === kind).length;
    return number > 0 && html`<span class="badge ${kind}">${count(number)} ${text}</span>`;
  };
  const toGroup = (group, index) => html`
    <${Group} key=${group.id} group=${group} span=${span} nowMs=${nowMs} isComplete=${scan.isDone} opens=${index < OPEN_GROUPS} selection=${selection} onRestore=${restore} />
  `;
  const hidden = scan.items.length - shown.length;

  return html`
    <div class="comparison">
      <${Facets} candidates=${candidates} shown=${shown} prefix=${prefix} user=${user} leased=${leased} showsLeased=${showsLeased} />
      <section class="card list" aria-label="Differences">
        <div class="toolbar">
          <${Check} label="Select all" keys=${restorable} selection=${selection} />
          <h1>${!scan.isDone && "At least "}${plural(shown.length, "key")}</h1>
          ${Object.entries(KINDS).map(toCount)}
          <span class="muted moments">${span.from.revision > 1 ? stamp(span.from) : "the empty store"} → ${stamp(span.to)}</span>
          <button class=${chosen.length > 0 ? "primary" : ""} disabled=${restorable.length === 0}
            onClick=${() => restore(chosen.length > 0 ? chosen : restorable, span.from.revision, { doubt: span.doubt })}>
            <${Icon} name="undo" />Restore ${chosen.length > 0 ? `${count(chosen.length)} selected` : all}…
          </button>
        </div>
        <${Progress} scan=${scan} verb="Compared" />
        <div class="scroll">
          ${groups.slice(0, limit).map(toGroup)}
          ${groups.length > limit && html`<button class="more" onClick=${() => setLimit(limit * 2)}>Show earlier changes</button>`}
          ${
            scan.isDone &&
            shown.length === 0 &&
            html`<${Empty} title=${hidden > 0 ? `The filters hide ${plural(hidden, "difference")}` : `No key ${access.isRoot ? "" : "that you may read "}differs`}>
              Changes that were reverted in between don't count. <a href=${link("live", { prefix })}>Live</a> lists the latest writes.
              <${PrefixHint} prefix=${prefix} />
            <//>`
          }
        </div>
        ${
          isOutdated &&
          !isEmpty &&
          html`<${Notice} action=${html`<button onClick=${onRefresh}>Refresh</button>`}>
            This shows the keys as of ${moment(span.nowMs)}. There are newer changes.
          <//>`
        }
      </section>
    </div>
  `;
}

function keysToRestore(differences) {
  return differences
    .filter((difference) => !hasLease(difference))
    .map(({ key }) => key)
    .sort();
}

/** Selects several keys at once. */
function Check({ label, keys, selection }) {
  const number = keys.filter(selection.has).length;
  return html`
    <input type="checkbox" aria-label=${label} disabled=${keys.length === 0} checked=${number > 0 && number === keys.length}
      indeterminate=${number > 0 && number < keys.length} onChange=${(event) => selection.set(keys, event.target.checked)} />
  `;
}

/** Narrows the differences down by author and by prefix. */
function Facets({ candidates, shown, prefix, user, leased, showsLeased }) {
  const users = useMemo(() => tally(candidates.map(({ last }) => last.user || null)), [candidates]);
  if (user && !users.some(([name]) => name === user)) users.push([user, 0]);
  const folders = useMemo(
    () =>
      tallyFolders(
        shown.map(({ key }) => key),
        prefix,
      ),
    [shown],
  );

  const facet = (content, number, isPressed, params) => html`
    <button aria-pressed=${isPressed} onClick=${() => setParams(params)}>${content}<span class="muted number">${count(number)}</span></button>
  `;
  const toUser = ([name, number]) =>
    facet(html`<${Avatar} name=${name} /><span class="label">${name}</span>`, number, name === user, {
      user: name === user ? null : name,
    });
  const toFolder = ([folder, number]) =>
    facet(html`<span class="label key" title=${keyText(folder)}>${keyText(folder)}</span>`, number, undefined, {
      prefix: folder,
    });

  return html`
    <aside class="card facets scroll" aria-label="Filters">
      <${FacetList} title="Last changed by" items=${users.map(toUser)}>
        ${users.length === 0 && candidates.length > 0 && html`<p class="muted">Authors are recorded while authentication and the audit log are on.</p>`}
      <//>
      <${FacetList} title="Where" items=${folders.map(toFolder)}>
        ${prefix && html`<button onClick=${() => setParams({ prefix: null })}><${Icon} name="back" /><span class="label">All keys</span></button>`}
      <//>
      ${
        leased > 0 &&
        html`<label>
          <input type="checkbox" checked=${showsLeased} onChange=${(event) => setParams({ leased: event.target.checked })} />
          Also show ${plural(leased, "key")} with a lease
        </label>`
      }
    </aside>
  `;
}

function FacetList({ title, items, children }) {
  const [limit, setLimit] = useState(MAX_FACETS);
  if (items.length === 0 && !children) return null;
  return html`
    <div role="group" aria-label=${title}>
      <h2>${title}</h2>
      ${items.slice(0, limit)}
      ${items.length > limit && html`<button class="more" onClick=${() => setLimit(limit * 4)}>${count(items.length - limit)} more</button>`}
      ${children}
    </div>
  `;
}

/** Keys that one author has changed at about the same time. */
function Group({ group, span, nowMs, isComplete, opens, selection, onRestore }) {
  const { user, newest, oldest, differences } = group;
  const [limit, setLimit] = useState(SMALL_GROUP);
  const keys = useMemo(() => keysToRestore(differences), [differences]);

  const revisions =
    oldest.revision === newest.revision
      ? `revision ${newest.revision}`
      : `revisions ${oldest.revision} to ${newest.revision}`;
  const toItem = (difference) => html`
    <${Difference} key=${difference.key} difference=${difference} span=${span} selection=${selection}
      opens=${opens && differences.length <= SMALL_GROUP} />
  `;

  return html`
    <article class="group">
      <header>
        <${Avatar} name=${user} />
        <h2><strong>${user || "Someone"}</strong> changed ${!isComplete && "at least "}${plural(differences.length, "key")}</h2>
        <span class="muted" title=${dateTime(newest.unixMs)}>
          ${newest.unixMs > 0 && `${duration(nowMs - newest.unixMs)} ago · `}${revisions}
        </span>
        ${
          keys.length > 0 &&
          html`<button title="Put these keys back as they were before revision ${oldest.revision}"
            onClick=${() => onRestore(keys, Math.max(oldest.revision - 1, span.from.revision), { group, span })}><${Icon} name="undo" />Undo…</button>`
        }
      </header>
      <ul>
        ${differences.slice(0, limit).map(toItem)}
        ${
          differences.length > limit &&
          html`<li><button class="more" onClick=${() => setLimit(limit * 5)}>Show more (${count(differences.length - limit)} left)</button></li>`
        }
      </ul>
    </article>
  `;
}

function Difference({ difference, span, opens, selection }) {
  const [choice, setChoice] = useState(null);
  const isOpen = choice ?? opens;
  const { key, last } = difference;
  const kind = kindOf(difference);

  return html`
    <li class="difference">
      <header>
        <${Check} label="Select ${keyText(key)}" keys=${keysToRestore([difference])} selection=${selection} />
        <button class="disclosure" aria-expanded=${isOpen} onClick=${() => setChoice(!isOpen)}>
          <span class="badge ${kind}">${KINDS[kind]}</span><${Key} bytes=${key} />
        </button>
        ${hasLease(difference) && html`<span class="badge" title="It belongs to a running program, and is never restored">lease</span>`}
        <a href=${link("keys", { key, rev: last.revision, show: "diff" })}>Versions</a>
      </header>
      ${isOpen && html`<${Values} bytes=${key} from=${span.from.revision} to=${span.to.revision} />`}
    </li>
  `;
}

/** Shows how the value differs. If that is the sum of several writes, it lists them first, so that the last author doesn't seem to have made all. */
function Values({ bytes: key, from, to }) {
  const { store } = useSession();
  async function load(signal) {
    const [{ items }, { versions }] = await Promise.all([
      store.diff({ key, end: `${key}\0` }, { from, to }, signal),
      store.versions(key, { upTo: to, limit: MAX_WRITES + 1, keysOnly: true }, signal),
    ]);
    return { ...items[0], writes: versions.filter(({ revision }) => revision > from) };
  }

  const { data, error } = useLoad(load, []);
  if (!data) return html`<${Problem} error=${error} />`;

  const { before, after, writes } = data;
  const toLink = ({ revision, unixMs, user }) => html`
    <a href=${link("changes", { prefix: key, since: revision - 1, until: revision })} title="Show only this write">${user} ${moment(unixMs)}</a>
  `;
  return html`
    ${
      writes.length > 1 &&
      html`<p class="writes muted">
        The sum of ${writes.length > MAX_WRITES ? `more than ${MAX_WRITES}` : writes.length} writes: ${writes.slice(0, MAX_WRITES).map(toLink)}
      </p>`
    }
    <${Diff} before=${before} after=${after} />
  `;
}
