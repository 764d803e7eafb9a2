// The keys as a tree. Only open levels are read, in pages, so the size of the store doesn't matter.

import { setParams, useLoad, useSession } from "../hooks.js";
import { count } from "../lib/format.js";
import { contains, describe, isPrefix, isSingleKey, prefixRange, within } from "../lib/ranges.js";
import { html, useEffect, useLayoutEffect, useRef, useState } from "../preact.js";
import { Icon } from "../widgets/icon.js";
import { keyText } from "../widgets/key.js";
import { Empty, PrefixHint, Problem } from "../widgets/notice.js";

const PAGE_SIZE = 200;
/** Levels open by themselves only down to this depth, since a key may consist of thousands of slashes. */
const MAX_OPENED_DEPTH = 12;

/** Shows the revision `at`, or else follows `newest`. `openPages` is a ref in which the tree counts the pages that it shows. */
export function Tree({ prefix, at, newest, selected = "", openPages }) {
  const ranges = within(useSession().access.readable, prefix);
  if (ranges.length === 0) return html`<${Empty} title="You may not read any key with this prefix" />`;
  const tree = { at, newest, selected, openPages };

  // A user who may read only some ranges gets these as the first level.
  const toNode = (range) =>
    isSingleKey(range)
      ? html`<${Page} key=${range.key} tree=${tree} range=${range} depth=${0} isOptional />`
      : html`<${Folder} key=${range.key} tree=${tree} range=${range} depth=${0} label=${describe(range)} opens />`;
  const isWhole = ranges.length === 1 && ranges[0].key === prefix && isPrefix(ranges[0]);

  return html`
    <ul class="tree scroll" role="tree" aria-label="Keys" tabindex="0" onKeyDown=${navigate}>
      ${isWhole ? html`<${Page} tree=${tree} range=${ranges[0]} depth=${0} />` : ranges.map(toNode)}
    </ul>
  `;
}

/** Shows the entries of a range from `start`, and the next page on request. */
function Page({ tree, range, depth, start = "", isOptional }) {
  const { store } = useSession();
  const [showsNext, setShowsNext] = useState(false);

  // `newest` is not passed on, since it may have been compacted while the tab was hidden.
  const options = { revision: tree.at, start, limit: PAGE_SIZE };
  const load = (signal) =>
    isPrefix(range) ? store.browse(range.key, options, signal) : store.list(range, options, signal);
  const { data, error } = useLoad(load, [tree.at ?? tree.newest, start]);

  useEffect(() => {
    tree.openPages.current++;
    return () => tree.openPages.current--;
  }, []);

  if (!data) return html`<li role="none"><${Problem} error=${error} /></li>`;
  const { entries, next } = data;
  if (entries.length === 0 && !next && !start && !isOptional) {
    return html`<li role="treeitem" aria-disabled="true" class="none muted" style=${indent(depth)}><p>No keys${depth === 0 && html`<${PrefixHint} prefix=${range.key} />`}</p></li>`;
  }

  // The first level has whole keys, so that a search shows what it has found.
  const parentLength = depth > 0 && isPrefix(range) ? range.key.length : 0;
  const toNode = ({ key, isPrefix, keys, hasMoreKeys }) => {
    const label = keyText(key.slice(parentLength) || key);
    if (!isPrefix)
      return html`<${Leaf} key=${`key ${key}`} bytes=${key} label=${label} depth=${depth} isSelected=${key === tree.selected} />`;
    return html`
      <${Folder} key=${`prefix ${key}`} tree=${tree} range=${prefixRange(key)} depth=${depth} label=${label}
        note=${count(keys) + (hasMoreKeys ? "+" : "")} opens=${entries.length === 1 && !start} />
    `;
  };

  function showNext({ currentTarget: row }) {
    // This row disappears, so the focus moves to the last one before it.
    const rows = rowsOf(row);
    rows[rows.indexOf(row) - 1]?.focus();
    setShowsNext(true);
  }

  const rest = showsNext
    ? html`<${Page} key="next" tree=${tree} range=${range} depth=${depth} start=${next} />`
    : html`<li role="none"><${Row} class="more" depth=${depth} onClick=${showNext}>Show more<//></li>`;
  return html`${entries.map(toNode)}${next && rest}`;
}

function Folder({ tree, range, depth, label, note, opens }) {
  const [choice, setChoice] = useState(null);
  const leadsToSelected = tree.selected !== "" && contains(range, tree.selected);
  const opensByItself = (opens || leadsToSelected) && depth < MAX_OPENED_DEPTH;
  // Once open, it stays open when the selection or the revision changes.
  if (choice === null && opensByItself) setChoice(true);
  const isOpen = choice ?? opensByItself;

  return html`
    <li role="none">
      <${Row} depth=${depth} aria-expanded=${isOpen} onClick=${() => setChoice(!isOpen)}>
        <${Icon} name="chevron" /><span class="label" title=${label}>${label}</span><span class="muted">${note}</span>
      <//>
      ${isOpen && html`<ul role="group"><${Page} tree=${tree} range=${range} depth=${depth + 1} /></ul>`}
    </li>
  `;
}

function Leaf({ bytes, label, depth, isSelected }) {
  const item = useRef();
  useLayoutEffect(() => void (isSelected && item.current.scrollIntoView({ block: "nearest" })), [isSelected]);
  return html`
    <li role="none" ref=${item}>
      <${Row} depth=${depth} aria-selected=${isSelected} onClick=${() => setParams({ key: bytes, rev: null, base: null })}>
        <span class="label" title=${label}>${label}</span>
      <//>
    </li>
  `;
}

function Row({ depth, children, ...attributes }) {
  return html`<div role="treeitem" tabindex="-1" aria-level=${depth + 1} style=${indent(depth)} ...${attributes}>${children}</div>`;
}

function indent(depth) {
  return { "--depth": depth };
}

/** Returns all rows of the tree that contains an element. */
function rowsOf(element) {
  return [...element.closest("[role=tree]").querySelectorAll("[role=treeitem]")];
}

/** Handles the keys that are usual for a tree. */
function navigate(event) {
  const rows = rowsOf(event.target);
  const index = rows.indexOf(event.target);
  const row = rows[index];

  const parent = () => row?.closest("[role=group]")?.previousElementSibling;
  const actions = {
    ArrowDown: () => (row ? rows[index + 1] : (rows.find((row) => row.ariaSelected === "true") ?? rows[0]))?.focus(),
    ArrowUp: () => rows[index - 1]?.focus(),
    ArrowRight: () => (row?.ariaExpanded === "false" ? row.click() : row?.ariaExpanded && rows[index + 1]?.focus()),
    ArrowLeft: () => (row?.ariaExpanded === "true" ? row.click() : parent()?.focus()),
    Home: () => rows[0]?.focus(),
    End: () => rows.at(-1)?.focus(),
    Enter: () => row?.click(),
    " ": () => row?.click(),
  };

  if (!Object.hasOwn(actions, event.key) || event.altKey || event.metaKey) return;
  event.preventDefault();
  actions[event.key]();
}
