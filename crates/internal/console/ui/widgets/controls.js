import { setParams, useDraft } from "../hooks.js";
import { escapeBytes, unescapeBytes } from "../lib/bytes.js";
import { html, useState } from "../preact.js";
import { Icon } from "./icon.js";

/** Edits the parameter `prefix` of the URL. The key "/" focuses it. */
export function PrefixInput({ prefix, label }) {
  // An escape that is only half typed must not be escaped again.
  const [typed, setTyped] = useState("");
  const text = unescapeBytes(typed) === prefix ? typed : escapeBytes(prefix);
  const commit = (draft) => {
    setTyped(draft);
    setParams({ prefix: unescapeBytes(draft) }, { replace: true });
  };
  const [draft, setDraft] = useDraft(text, commit, 200);
  return html`
    <label class="search">
      <${Icon} name="search" />
      <input type="search" aria-label=${label} placeholder=${label} aria-keyshortcuts="/" autocapitalize="off"
        spellcheck=${false} value=${draft} onInput=${(event) => setDraft(event.target.value)} />
      <kbd aria-hidden="true">/</kbd>
    </label>
  `;
}

/** A row of buttons of which one is pressed. `options` maps values to labels. */
export function Choice({ label, options, value, onChange }) {
  const button = ([option, text]) =>
    html`<button aria-pressed=${option === value} onClick=${() => onChange(option)}>${text}</button>`;
  return html`<div class="choice" role="group" aria-label=${label}>${Object.entries(options).map(button)}</div>`;
}

/** The heading of a column by which a table can be sorted. `order` is set if it is the current one. */
export function SortHeading({ order, isNumeric, onSort, children }) {
  return html`
    <th class=${isNumeric ? "number" : ""} aria-sort=${order || undefined}>
      <button onClick=${onSort}>${children}</button>
    </th>
  `;
}

/** A bar that is filled to `fraction`, from 0 to 1. */
export function Bar({ fraction, tone = "" }) {
  const width = `${Math.min(fraction || 0, 1) * 100}%`;
  return html`<span class="bar ${tone}" aria-hidden="true"><span style=${{ width }} /></span>`;
}

/** A figure with its name. */
export function Stat({ label, value, note, children }) {
  return html`
    <section class="card stat" aria-label=${label}>
      <h2>${label}</h2>
      <p><strong>${value ?? "–"}</strong> <span class="muted">${note}</span></p>
      ${children}
    </section>
  `;
}
