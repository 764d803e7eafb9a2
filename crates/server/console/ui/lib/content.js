// A value while it is edited. Converting it back changes only what the user has changed.

import { fromText } from "./bytes.js";
import { replaceHiddenInValue } from "./characters.js";
import { compactJson, isJson, jsonLines } from "./json.js";
import { copyLineEnds, LINE_ENDS, lineEndsOf, withLineFeeds } from "./line-ends.js";
import { asText, BOM } from "./values.js";

/**
 * @typedef {object} Text
 * @property {string} text what the editor shows, with only LF
 * @property {import("./line-ends.js").LineEnds | null} lineEnds null until something decides them
 * @property {string | null} mixed the text from which mixed line ends are copied
 * @property {boolean} [isPasted] whether the line ends come from the clipboard
 * @property {boolean} hasBom
 * @property {boolean} isIndented whether it is JSON without white space, which is indented only for editing
 *
 * @typedef {{ bytes: string }} Binary can only be replaced as a whole
 * @typedef {Text | Binary} Content
 */

/** @param {string} text */
function lineEndFields(text) {
  const lineEnds = lineEndsOf(text);
  return { lineEnds, mixed: lineEnds === "mixed" ? text : null };
}

/**
 * @param {string} bytes
 * @returns {Content}
 */
export function toContent(bytes) {
  const text = asText(bytes);
  if (text === null) return { bytes };

  const isIndented = isJson(text) && text === compactJson(text);
  return {
    text: isIndented ? jsonLines(text).join("\n") : withLineFeeds(text),
    ...lineEndFields(text),
    hasBom: bytes.startsWith(BOM),
    isIndented,
  };
}

/**
 * @param {Content} content
 * @returns {string} the bytes to save
 */
export function fromContent({ bytes, text, lineEnds, mixed, hasBom, isIndented }) {
  if (bytes !== undefined) return bytes;

  if (isIndented && isJson(text)) text = compactJson(text);
  text = lineEnds === "mixed" ? copyLineEnds(mixed, text) : text.replaceAll("\n", LINE_ENDS[lineEnds ?? "LF"]);
  return (hasBom ? BOM : "") + fromText(text);
}

/**
 * Takes over the line ends of pasted text, unless the content has its own. Those win because on Windows, nearly all that
 * is copied gets CRLF.
 *
 * @param {Text} content
 * @param {string} pasted
 * @param {string} rest the text that the paste doesn't replace
 * @returns {Text}
 */
export function notePaste(content, pasted, rest) {
  const isOpen = content.lineEnds === null || (content.isPasted && !rest.includes("\n"));
  return isOpen && lineEndsOf(pasted) ? { ...content, ...lineEndFields(pasted), isPasted: true } : content;
}

/**
 * @param {string} text
 * @returns {{ count: number, character: string, line: number } | null} how many characters the editor can't show, and
 *   the first one
 */
export function findHidden(text) {
  let found = null;
  replaceHiddenInValue(text, (character, index) => {
    found ??= { count: 0, character, line: text.slice(0, index).split("\n").length };
    found.count++;
    return character;
  });
  return found;
}
