// Compares two values line by line.

import { diffArrays } from "../vendor/diff/libesm/diff/array.js";
import { FORMATS, formatsOf } from "./values.js";

/** Unchanged lines that are shown around a change. */
const CONTEXT = 4;
/** Values that differ in more lines are shown as replaced entirely, since the comparison would take too long. */
const MAX_EDITS = 1000;
/** A word, a flag, or a character with all that is joined to it. Marking only a part of these would change their look. */
const WORD = /[\p{L}\p{N}][\p{L}\p{N}\p{M}\p{Cf}]*|\p{RI}{2}|.(?:\u200d.|[\p{M}\p{Cf}\p{Emoji_Modifier}])*/gsu;

/**
 * Returns `{ format, rows }`, in the most specific format that shows a difference. A value is null if the key doesn't
 * exist. There are no rows if the values are equal.
 */
export function diffValues(before, after) {
  for (const format of formatsOf(...[before, after].filter((value) => value !== null))) {
    const lines = (value) => (value === null ? [] : FORMATS[format].lines(value));
    const rows = diffLines(lines(before), lines(after));
    if (rows.some(({ type }) => type !== "same")) return { format, rows: fold(rows) };
  }
  return { format: "text", rows: [] };
}

/**
 * Returns rows `{ type, text, before, after }` with the type "same", "removed" or "added", and the line's numbers. If a
 * line replaces another one, both have `changed`: the start and the end of the part that differs.
 */
export function diffLines(before, after) {
  const parts = diffArrays(before, after, { maxEditLength: MAX_EDITS }) ?? [
    { removed: true, value: before },
    { added: true, value: after },
  ];

  let old = 0;
  let current = 0;
  const groups = parts.map(({ added, removed, value }) =>
    value.map((text) => ({
      type: added ? "added" : removed ? "removed" : "same",
      text,
      before: added ? null : ++old,
      after: removed ? null : ++current,
    })),
  );

  groups.forEach((group, index) => {
    const next = groups[index + 1];
    if (parts[index].removed && parts[index + 1]?.added && group.length === next.length) {
      group.forEach((row, line) => markChange(row, next[line]));
    }
  });
  return groups.flat();
}

/** Marks what remains of two lines without the words that they start and end with in common. */
function markChange(removed, added) {
  const [a, b] = [removed, added].map(({ text }) => text.match(WORD) ?? []);
  const shorter = Math.min(a.length, b.length);

  let head = 0;
  let tail = 0;
  while (head < shorter && a[head] === b[head]) head++;
  while (head + tail < shorter && a.at(-1 - tail) === b.at(-1 - tail)) tail++;

  const start = a.slice(0, head).join("").length;
  const rest = a.slice(a.length - tail).join("").length;
  for (const row of [removed, added]) row.changed = [start, row.text.length - rest];
}

/** Replaces unchanged lines that are far from any change by `{ type: "folded", lines }`. */
export function fold(rows) {
  const isChanged = ({ type }) => type !== "same";
  const folded = [];
  rows.forEach((row, index) => {
    if (rows.slice(Math.max(index - CONTEXT, 0), index + CONTEXT + 1).some(isChanged)) folded.push(row);
    else if (folded.at(-1)?.type === "folded") folded.at(-1).lines++;
    else folded.push({ type: "folded", lines: 1 });
  });
  return folded;
}
