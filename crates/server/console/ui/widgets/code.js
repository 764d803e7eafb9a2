// Shows values and their differences.

import { diffValues } from "../lib/diff.js";
import { count, plural } from "../lib/format.js";
import { FORMATS } from "../lib/values.js";
import { html, useMemo, useState } from "../preact.js";
import { Empty } from "./notice.js";

const LINES_PER_STEP = 1000;
/** Longer lines are not highlighted. */
const MAX_HIGHLIGHTED_LENGTH = 10_000;

export function Spans({ spans }) {
  return spans.map(({ text, kind }) => (kind ? html`<span class="syntax-${kind}">${text}</span>` : text));
}

function Line({ row: { type = "same", text, before, after, changed, lines }, format, isDiff }) {
  if (type === "folded") return html`<div class="line folded">${plural(lines, "unchanged line")}</div>`;

  const [start, end] = changed ?? [];
  const isPlain = type !== "same" || text.length > MAX_HIGHLIGHTED_LENGTH;
  const content = changed
    ? html`${text.slice(0, start)}<mark>${text.slice(start, end)}</mark>${text.slice(end)}`
    : isPlain
      ? text
      : html`<${Spans} spans=${FORMATS[format].spans(text)} />`;

  return html`
    <div class="line ${type}">
      ${isDiff && html`<span class="gutter" data-number=${before} />`}
      <span class="gutter" data-number=${after} />
      <code>${content}</code>
    </div>
  `;
}

function Lines({ rows, format, isDiff }) {
  const [limit, setLimit] = useState(LINES_PER_STEP);
  const more = html`
    <button class="more" onClick=${() => setLimit(limit + LINES_PER_STEP)}>
      Show more (${count(rows.length - limit)} left)
    </button>
  `;
  const lines = useMemo(
    () => rows.slice(0, limit).map((row) => html`<${Line} row=${row} format=${format} isDiff=${isDiff} />`),
    [rows, limit],
  );

  return html`
    <div class="code ${format}" tabindex="0" role="group" aria-label=${isDiff ? "Difference" : "Value"}>
      ${lines}${rows.length > limit && more}
    </div>
  `;
}

/** Shows a value in one of the `FORMATS` that accept it. */
export function Value({ bytes, format }) {
  const toRows = () => FORMATS[format].lines(bytes).map((text, index) => ({ text, after: index + 1 }));
  const rows = useMemo(toRows, [bytes, format]);
  if (bytes === "") return html`<${Empty} title="The value is empty" />`;
  return html`<${Lines} rows=${rows} format=${format} />`;
}

/** Shows how two versions differ. A version may be missing, or a deletion. */
export function Diff({ before, after }) {
  const [old, current] = [before, after].map((version) => (!version || version.isDeleted ? null : version.value));
  const { format, rows } = useMemo(() => diffValues(old, current), [old, current]);
  if (rows.length > 0) return html`<${Lines} rows=${rows} format=${format} isDiff />`;
  return html`<${Empty} title=${old && current ? "The values are the same" : "There is no value to show"} />`;
}
