// Shows values and their differences.

import { codePoint, OTHER_SPACE } from "../lib/characters.js";
import { diffValues } from "../lib/diff.js";
import { count, plural } from "../lib/format.js";
import { lineEndsOf } from "../lib/line-ends.js";
import { asText, describeText, FORMATS } from "../lib/values.js";
import { html, useMemo, useState } from "../preact.js";
import { Empty } from "./notice.js";

const LINES_PER_STEP = 1000;
/** Longer lines are not highlighted. */
const MAX_HIGHLIGHTED_LENGTH = 10_000;
const AROUND_SPACES = new RegExp(`(${OTHER_SPACE.source})`, "v");

/** Underlines the spaces that programs don't take for one. */
function markSpaces(text) {
  if (text.length > MAX_HIGHLIGHTED_LENGTH) return text;
  const mark = (space) => html`<span class="space" title=${codePoint(space)}>${space}</span>`;
  return text.split(AROUND_SPACES).map((part, index) => (index % 2 ? mark(part) : part));
}

export function Spans({ spans }) {
  return spans.map(({ text, kind }) =>
    kind ? html`<span class="syntax-${kind}">${markSpaces(text)}</span>` : markSpaces(text),
  );
}

function Line({ row: { type = "same", text: line, before, after, changed, lines }, format, isDiff }) {
  if (type === "folded") return html`<div class="line folded">${plural(lines, "unchanged line")}</div>`;

  const [, text, lineEnd] = /^([^\r]*)(.*)$/s.exec(line);
  const [start, end] = changed ?? [];
  const isPlain = type !== "same" || text.length > MAX_HIGHLIGHTED_LENGTH;
  const content = changed
    ? html`${markSpaces(text.slice(0, start))}<mark>${markSpaces(text.slice(start, end))}</mark>${markSpaces(text.slice(end))}`
    : isPlain
      ? markSpaces(text)
      : html`<${Spans} spans=${FORMATS[format].spans(text)} />`;

  return html`
    <div class="line ${type}">
      ${isDiff && html`<span class="gutter" data-number=${before} />`}
      <span class="gutter" data-number=${after} />
      <code data-end=${lineEndsOf(lineEnd)}>${content}</code>
    </div>
  `;
}

function Lines({ rows, format, isDiff, note }) {
  const [limit, setLimit] = useState(LINES_PER_STEP);
  const more = html`
    <button type="button" class="more" onClick=${() => setLimit(limit + LINES_PER_STEP)}>
      Show more (${count(rows.length - limit)} left)
    </button>
  `;
  const lines = useMemo(
    () => rows.slice(0, limit).map((row) => html`<${Line} row=${row} format=${format} isDiff=${isDiff} />`),
    [rows, limit],
  );

  return html`
    <div class="code ${format}" tabindex="0" role="group" aria-label=${isDiff ? "Difference" : "Value"}>
      ${note && html`<p class="note">${note}</p>`}${lines}${rows.length > limit && more}
    </div>
  `;
}

/** Shows a value in one of the `FORMATS` that accept it. */
export function Value({ bytes, format }) {
  const toRows = () => FORMATS[format].lines(bytes).map((text, index) => ({ text, after: index + 1 }));
  const rows = useMemo(toRows, [bytes, format]);
  const note = useMemo(() => describeText(bytes), [bytes]);
  if (bytes === "") return html`<${Empty} title="The value is empty" />`;
  return html`<${Lines} rows=${rows} format=${format} note=${note} />`;
}

/** Like `describeText`, for two values of which one may be null. */
function describeTexts(...values) {
  const notes = values.filter((value) => value !== null && asText(value) !== null).map(describeText);
  return new Set(notes).size > 1 ? notes.map((note) => note || "plain text").join(" → ") : notes[0];
}

/** Shows how two versions differ. A version may be missing, or a deletion. */
export function Diff({ before, after }) {
  const [old, current] = [before, after].map((version) => (!version || version.isDeleted ? null : version.value));
  const { format, rows } = useMemo(() => diffValues(old, current), [old, current]);
  const note = useMemo(() => describeTexts(old, current), [old, current]);
  if (rows.length > 0) return html`<${Lines} rows=${rows} format=${format} note=${note} isDiff />`;
  return html`<${Empty} title=${old && current ? "The values are the same" : "There is no value to show"} />`;
}
