import { setParams, useDraft } from "../hooks.js";
import { escapeBytes, unescapeBytes } from "../lib/bytes.js";
import { plural } from "../lib/format.js";
import { html, useState } from "../preact.js";
import { Icon } from "./icon.js";
import { keyText } from "./key.js";
import { Notice, Problem } from "./notice.js";

/** Edits the parameter `prefix` of the URL. */
export function PrefixInput({ prefix, label }) {
  return html`<${BytesInput} name="prefix" bytes=${prefix} label=${label} icon="filter" hasShortcut />`;
}

/** Edits a parameter of the URL that is part of a key. With `hasShortcut`, the key "/" focuses it. */
export function BytesInput({ name, bytes, label, icon, hasShortcut }) {
  // An escape that is only half typed must not be escaped again.
  const [typed, setTyped] = useState("");
  const text = unescapeBytes(typed) === bytes ? typed : escapeBytes(bytes);
  const commit = (draft) => {
    setTyped(draft);
    setParams({ [name]: unescapeBytes(draft) }, { replace: true });
  };
  const [draft, setDraft] = useDraft(text, commit, 200);

  return html`
    <label class="search">
      <${Icon} name=${icon} />
      <input type="search" aria-label=${label} placeholder=${label} aria-keyshortcuts=${hasShortcut && "/"} autocapitalize="off"
        spellcheck=${false} value=${draft} onInput=${(event) => setDraft(event.target.value)} />
      ${hasShortcut && html`<kbd aria-hidden="true">/</kbd>`}
    </label>
  `;
}

/** Says how far a scan of `useScan` has come, unless it is complete, and stops or continues it. */
export function Progress({ scan: { next, examined, isDone, isRunning, error, stop, resume }, verb }) {
  // Most scans need only one page, and then nothing should flash.
  if (isDone || (isRunning && !next)) return null;

  const action = html`<button onClick=${isRunning ? stop : resume}>${isRunning ? "Stop" : "Continue"}</button>`;
  return html`
    <${Problem} error=${error} />
    <${Notice} tone=${isRunning ? "info" : "warning"} action=${action}>
      ${!isRunning && "Incomplete. "}
      ${next && html`${verb} ${examined > 0 ? plural(examined, "key") : "the keys"} before <span class="key">${keyText(next)}</span>`}
    <//>
  `;
}

/** The initial of a user, in a colour that depends on the name. */
export function Avatar({ name }) {
  const hue = [...name].reduce((hash, letter) => (hash * 5 + letter.codePointAt(0)) % 359, 0);
  return html`<span class="avatar ${name ? "" : "unknown"}" style=${{ "--hue": String(hue) }} aria-hidden="true">${[...name][0] ?? "?"}</span>`;
}

/** A row of buttons of which one is pressed. `options` maps values to labels. */
export function Choice({ label, options, value, onChange }) {
  const button = ([option, text]) =>
    html`<button type="button" aria-pressed=${option === value} onClick=${() => onChange(option)}>${text}</button>`;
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

/** A figure with its name. `tone` is its colour in a chart. */
export function Stat({ label, value, note, tone, children }) {
  return html`
    <section class="card stat" aria-label=${label}>
      <h2>${tone && html`<span class="dot ${tone}" />`}${label}</h2>
      <p><strong>${value ?? "–"}</strong> <span class="muted">${note}</span></p>
      ${children}
    </section>
  `;
}
