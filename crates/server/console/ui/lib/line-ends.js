// A text area turns every line end into LF. These functions find out what the ends were, and put them back.

import { diffArrays } from "../vendor/diff/libesm/diff/array.js";

/** @typedef {"LF" | "CRLF" | "CR" | "mixed"} LineEnds */

export const LINE_ENDS = { LF: "\n", CRLF: "\r\n", CR: "\r" };
export const LINE_END = /\r\n?|\n/g;

/** Beyond so many differences, lines are paired by their position, since the comparison would take too long. */
const MAX_EDITS = { lines: 2000, characters: 200 };

/**
 * @param {string} text
 * @returns {LineEnds | null} null if the text has only one line
 */
export function lineEndsOf(text) {
  const found = new Set(text.match(LINE_END));
  return found.size > 1 ? "mixed" : (Object.keys(LINE_ENDS).find((name) => found.has(LINE_ENDS[name])) ?? null);
}

/**
 * @param {string} text
 * @returns {string} the text as a text area holds it
 */
export function withLineFeeds(text) {
  return text.replace(LINE_END, "\n");
}

/**
 * Gives each line end that has survived an edit the form that it had. A new line ends like the one above it, and
 * both halves of a split line end alike.
 *
 * @param {string} original
 * @param {string} edited has only LF
 * @returns {string}
 */
export function copyLineEnds(original, edited) {
  const oldEnds = original.match(LINE_END) ?? ["\n"];
  const ends = [];
  let next = 0;
  let isBetweenLines = false;

  for (const { added, removed, value } of compare(withLineFeeds(original), edited)) {
    const text = value.join("");
    for (let count = text.split("\n").length - 1; count > 0; count--) {
      if (!removed) ends.push(added && isBetweenLines ? ends.at(-1) : (oldEnds[next] ?? oldEnds.at(-1)));
      if (!added) next++;
    }
    if (!removed && text !== "") isBetweenLines = text.endsWith("\n");
  }

  const lines = edited.split("\n");
  for (let index = 1; index < ends.length; index++) {
    // An empty line would vanish, because its LF and the CR before it make one line end.
    if (ends[index - 1] === "\r" && lines[index] === "" && ends[index] === "\n") ends[index] = "\r";
  }
  return lines.map((line, index) => line + (ends[index] ?? "")).join("");
}

/** @typedef {{ added?: boolean, removed?: boolean, value: string[] }} Part */

/**
 * Compares lines, and then the characters of the lines that were replaced.
 *
 * @param {string} before
 * @param {string} after
 * @returns {Part[]}
 */
function compare(before, after) {
  const [old, current] = [before, after].map((text) => text.split(/(?<=\n)/));
  const parts = diffArrays(old, current, { maxEditLength: MAX_EDITS.lines }) ?? pairByPosition(old, current);

  return parts.flatMap((part, index) => {
    if (part.added && parts[index - 1]?.removed) return [];
    if (!part.removed || !parts[index + 1]?.added) return [part];

    const lines = [part.value, parts[index + 1].value];
    if (lines[0].length === lines[1].length) return pairByPosition(...lines);
    const characters = lines.map((value) => [...value.join("")]);
    return diffArrays(...characters, { maxEditLength: MAX_EDITS.characters }) ?? pairByPosition(...lines);
  });
}

/**
 * @param {string[]} before lines with their ends
 * @param {string[]} after
 * @returns {Part[]} parts that have only the line ends
 */
function pairByPosition(before, after) {
  const [old, current] = [before, after].map((lines) => lines.filter((line) => line.endsWith("\n")).length);
  return [
    { value: ["\n".repeat(Math.min(old, current))] },
    { removed: old > current, added: old < current, value: ["\n".repeat(Math.abs(old - current))] },
  ];
}
