// Recognises the format of a value, and converts the value to lines.

import { escapeBytes, fromText, hex, reveal, toText, unescapeBytes } from "./bytes.js";
import { truncate } from "./format.js";
import { compactJson, isJson, jsonLines, jsonSpans } from "./json.js";
import { objectLines, readObject } from "./kubernetes.js";
import { looksLikeYaml, yamlSpans } from "./yaml.js";

const PREVIEW_LENGTH = 200;

/** Returns the value as text, or null if it is binary. */
function asText(bytes) {
  return /[\0-\x08\x0e-\x1a]/.test(bytes) ? null : toText(bytes);
}

/** The formats, from the most specific one. `lines` needs a value that the format accepts. */
export const FORMATS = {
  kubernetes: {
    label: "Kubernetes",
    accepts: (bytes) => readObject(bytes) !== null,
    lines: (bytes) => objectLines(readObject(bytes)),
    spans: yamlSpans,
  },
  json: {
    label: "JSON",
    accepts: (bytes) => isJson(asText(bytes) ?? ""),
    lines: (bytes) => jsonLines(toText(bytes)).map(reveal),
    spans: jsonSpans,
  },
  yaml: {
    label: "YAML",
    accepts: (bytes) => looksLikeYaml(asText(bytes) ?? ""),
    lines: (bytes) => toText(bytes).replace(/\n$/, "").split("\n").map(reveal),
    spans: yamlSpans,
  },
  text: {
    label: "Text",
    accepts: (bytes) => asText(bytes) !== null,
    lines: (bytes) => (bytes === "" ? [] : toText(bytes).split("\n").map(reveal)),
    spans: (text) => [{ text, kind: "" }],
  },
  hex: {
    label: "Hex",
    accepts: () => true,
    lines: hexLines,
    spans: (line) => [
      { text: line.slice(0, 8), kind: "aside" },
      { text: line.slice(8, 57), kind: "" },
      { text: line.slice(57), kind: "string" },
    ],
  },
};

function hexLines(bytes) {
  return Array.from({ length: Math.ceil(bytes.length / 16) }, (_, row) => {
    const part = bytes.slice(row * 16, row * 16 + 16);
    const offset = (row * 16).toString(16).padStart(8, "0");
    return `${offset}  ${Array.from(part, hex).join(" ").padEnd(47)}  ${part.replace(/[^ -~]/g, ".")}`;
  });
}

/** Returns the names of the formats that accept all of these values, from the most specific one. */
export function formatsOf(...values) {
  return Object.keys(FORMATS).filter((name) => values.every(FORMATS[name].accepts));
}

/** Returns the beginning of a value as spans for one line. */
export function preview(bytes) {
  const object = readObject(bytes);
  if (object)
    return [{ text: truncate(`${object.apiVersion} ${object.kind} ${object.name}`, PREVIEW_LENGTH), kind: "name" }];

  const text = asText(bytes);
  if (text === null) return [{ text: Array.from(bytes.slice(0, 32), hex).join(" "), kind: "aside" }];

  const line = reveal(truncate(text, PREVIEW_LENGTH).replace(/\s+/g, " "));
  return isJson(text) ? jsonSpans(line) : FORMATS.text.spans(line);
}

/**
 * Returns `{ text, isEscaped, isIndented, toBytes, toText }` for editing a value. The functions convert an edited text to
 * the value, and to the document that can be checked.
 *
 * A text area can hold neither binary data nor carriage returns, so such values are edited with escapes. JSON without
 * white space is indented for editing, and saved without it again.
 */
export function editable(bytes) {
  const text = bytes.includes("\r") ? null : asText(bytes);
  if (text === null) {
    const unescapeText = (text) => toText(unescapeBytes(text)) ?? text;
    return { text: escapeBytes(bytes), isEscaped: true, toBytes: unescapeBytes, toText: unescapeText };
  }

  const plain = { text, isEscaped: false, toBytes: fromText, toText: (text) => text };
  if (!isJson(text) || text !== compactJson(text)) return plain;

  const toBytes = (text) => fromText(isJson(text) ? compactJson(text) : text);
  return { ...plain, text: jsonLines(text).join("\n"), isIndented: true, toBytes };
}
