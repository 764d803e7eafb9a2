// Recognises the format of a value, and converts the value to lines.

import { hex, reveal, toText } from "./bytes.js";
import { truncate } from "./format.js";
import { isJson, jsonLines, jsonSpans } from "./json.js";
import { objectLines, readObject } from "./kubernetes.js";
import { LINE_END, lineEndsOf, withLineFeeds } from "./line-ends.js";
import { looksLikeYaml, yamlSpans } from "./yaml.js";

const PREVIEW_LENGTH = 200;

/** The byte order mark, with which some editors start a file. */
export const BOM = "\xef\xbb\xbf";

/** Returns the value as text without a byte order mark, or null if it is binary. */
export function asText(bytes) {
  return /[\0-\x08\x0e-\x1a]/.test(bytes) ? null : toText(bytes.startsWith(BOM) ? bytes.slice(BOM.length) : bytes);
}

/** Names what the lines of a text don't show: its line ends unless they are LF, and a byte order mark. May be empty. */
export function describeText(bytes) {
  const ends = lineEndsOf(asText(bytes) ?? "") ?? "LF";
  const hasBom = bytes.startsWith(BOM) && asText(bytes) !== null;
  return [ends !== "LF" && `${ends} line ends`, hasBom && "byte order mark"].filter(Boolean).join(", ");
}

/** If the line ends are mixed, each line keeps its own, unless that is LF. */
function textLines(bytes) {
  const text = asText(bytes);
  const lines = reveal(withLineFeeds(text)).split("\n");
  if (lineEndsOf(text) !== "mixed") return lines;

  const ends = text.match(LINE_END);
  return lines.map((line, index) => (ends[index]?.startsWith("\r") ? line + ends[index] : line));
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
    lines: (bytes) => jsonLines(asText(bytes)).map(reveal),
    spans: jsonSpans,
  },
  yaml: {
    label: "YAML",
    accepts: (bytes) => looksLikeYaml(withLineFeeds(asText(bytes) ?? "")),
    lines: (bytes) => textLines(bytes).filter((line, index, lines) => line !== "" || index < lines.length - 1),
    spans: yamlSpans,
  },
  text: {
    label: "Text",
    accepts: (bytes) => asText(bytes) !== null,
    lines: (bytes) => (bytes === "" ? [] : textLines(bytes)),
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

  // The cut may leave the joiner of an emoji at the end, where it would be escaped.
  const start = truncate(text, PREVIEW_LENGTH).replace(/\p{Cf}+…$/u, "…");
  const line = reveal(start.replace(/[\t\n\r ]+/g, " "));
  return isJson(text) ? jsonSpans(line) : FORMATS.text.spans(line);
}
