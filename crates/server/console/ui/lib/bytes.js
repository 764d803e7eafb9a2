// Keys and values are arbitrary bytes. The page holds them as byte strings, with one character per byte, as `atob`
// returns them. Such strings sort like keys in the store, and `startsWith` finds prefixes.

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Characters that are invisible, or that change how their neighbours are shown. */
const INVISIBLE = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/gu;

/** What looks like one character in UTF-8, or else a byte that isn't printable ASCII. */
const NOT_PLAIN = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -[\]-~]/g;

/** Encodes text in UTF-8. */
export function fromText(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
}

/** Decodes UTF-8. Returns null if the bytes aren't valid. */
export function toText(bytes) {
  if (!/[\x80-\xff]/.test(bytes)) return bytes;
  try {
    return decoder.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return null;
  }
}

/** Returns the two hexadecimal digits of a byte. */
export function hex(byte) {
  return byte.charCodeAt(0).toString(16).padStart(2, "0");
}

function escapeAll(bytes) {
  return Array.from(bytes, (byte) => `\\x${hex(byte)}`).join("");
}

/** Replaces the invisible characters of a text, except for tabs, by escapes. */
export function reveal(text) {
  return text.replace(INVISIBLE, (character) => (character === "\t" ? character : escapeAll(fromText(character))));
}

/** Returns bytes as one line of text, with `\xNN` for whatever is invisible or not UTF-8, and `\\` for a backslash. */
export function escapeBytes(bytes) {
  return bytes.replace(NOT_PLAIN, (sequence) => {
    if (sequence === "\\") return "\\\\";
    const text = sequence.length > 1 ? toText(sequence) : null;
    return text === null ? escapeAll(sequence) : reveal(text);
  });
}

/** Reverses `escapeBytes`. A backslash that starts no escape stands for itself. */
export function unescapeBytes(text) {
  return fromText(text).replace(/\\(?:\\|x([0-9a-fA-F]{2}))/g, (_, digits) =>
    digits ? String.fromCharCode(parseInt(digits, 16)) : "\\",
  );
}
