// Checks documents. Only the editor loads this, because the parser of YAML is large.

import "../vendor/js-yaml/dist/browser/js-yaml.umd.min.js";
import { looksLikeYaml } from "./yaml.js";

const { loadAll } = globalThis.jsyaml;

/** Returns "json" or "yaml" if a text seems to be meant as such, and otherwise "text". */
export function guessLanguage(text) {
  // A section of an INI file also starts with a bracket.
  if (/^\s*(\{|\[\s*([[\]{"\d-]|true|false|null|$))/.test(text)) return "json";
  return looksLikeYaml(text) ? "yaml" : "text";
}

/** Returns what is wrong with a text in a language, or null. */
export function findMistake(text, language) {
  try {
    if (language === "json") JSON.parse(text);
    // Nearly any text is a valid scalar.
    if (language === "yaml" && !loadAll(text).some((document) => document && typeof document === "object")) {
      return "it has neither a mapping nor a list";
    }
    return null;
  } catch ({ message, reason, mark }) {
    return mark ? `${reason} (line ${mark.line + 1})` : message.replace(/ in JSON at position \d+(?= \(line)/, "");
  }
}
