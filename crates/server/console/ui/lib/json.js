// Indents and highlights JSON. Works on tokens, since parsing would round large numbers and reorder keys.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
/** Deeper levels are not indented further, so that the output can't be much larger than the input. */
const MAX_INDENT = 32;

/** Returns whether a text is an object or an array in JSON. */
export function isJson(text) {
  try {
    return /^\s*[{[]/.test(text) && Boolean(JSON.parse(text));
  } catch {
    return false;
  }
}

/** Returns valid JSON without white space between its tokens. */
export function compactJson(text) {
  return text.match(TOKEN).join("");
}

/** Returns the indented lines of valid JSON. */
export function jsonLines(text) {
  const lines = [""];
  let depth = 0;
  let previous = "";

  for (const [token] of text.matchAll(TOKEN)) {
    const hasOpened = previous === "{" || previous === "[";
    const closes = token === "}" || token === "]";
    depth += Number(hasOpened) - Number(closes);

    if (hasOpened !== closes || previous === ",") lines.push("  ".repeat(Math.min(depth, MAX_INDENT)));
    lines[lines.length - 1] += token === ":" ? ": " : token;
    previous = token;
  }
  return lines;
}

/** Splits a line of JSON into `{ text, kind }`. The kind is "name", "string", "literal", or "" for the rest. */
export function jsonSpans(line) {
  const parts = line.matchAll(/("[^"\\]*(?:\\.[^"\\]*)*"?)(:)?|([^\s{}[\],:"]+)|[\s{}[\],:]+/g);
  return [...parts].flatMap(([text, string, colon, literal]) => {
    if (!colon) return { text, kind: string ? "string" : literal ? "literal" : "" };
    return [
      { text: string, kind: "name" },
      { text: colon, kind: "" },
    ];
  });
}
