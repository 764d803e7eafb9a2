// Recognises and highlights YAML by its lines, without parsing it.

/** Only the beginning of a text decides. */
const EXAMINED_LENGTH = 4096;
const ENTRY = /^(?:- |(?:[\w./-]+|"[^"]*"|'[^']*'):(?:\s|$))/;

/** Returns whether a text starts like a mapping or a list in YAML's block style. */
export function looksLikeYaml(text) {
  const lines = text.slice(0, EXAMINED_LENGTH).split("\n");
  if (text.length > EXAMINED_LENGTH) lines.pop();

  const outer = lines.filter((line) => !/^(\s|#|---|$)/.test(line));
  return outer.length > 0 && outer.slice(0, 2).every((line) => ENTRY.test(line));
}

/** Splits a line into `{ text, kind }`, like `jsonSpans`. */
export function yamlSpans(line) {
  const [, indent, name = "", colon = "", value] = /^(\s*(?:- +)*)(?:((?!# )[^\s:][^:]*)(:(?: +|$)))?(.*)$/s.exec(line);
  const isLiteral = /^(-?\d[\d.]*|true|false|null)$/.test(value);

  return [
    { text: indent, kind: "" },
    { text: name, kind: "name" },
    { text: colon, kind: "" },
    { text: value, kind: value.startsWith("#") ? "aside" : isLiteral ? "literal" : "string" },
  ];
}
