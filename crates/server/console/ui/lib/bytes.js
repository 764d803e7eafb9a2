// Keys and values are arbitrary bytes. The page holds them as byte strings, with one character per byte, as `atob`
// returns them. Such strings sort like keys in the store, and `startsWith` finds prefixes.

import { replaceHiddenInKey, replaceHiddenInValue } from "./characters.js";

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** A run of valid UTF-8, or else one byte. */
const UTF8_OR_BYTE =
  /((?:[\0-\x7f]|[\xc2-\xdf][\x80-\xbf]|(?!\xe0[\x80-\x9f]|\xed[\xa0-\xbf])[\xe0-\xef][\x80-\xbf]{2}|(?!\xf0[\x80-\x8f]|\xf4[\x90-\xbf])[\xf0-\xf4][\x80-\xbf]{3}){1,4096})|[^]/g;

/** Converts a `Uint8Array`. */
export function fromArray(array) {
  return Array.from(array, (byte) => String.fromCharCode(byte)).join("");
}

/** Encodes text in UTF-8. */
export function fromText(text) {
  return fromArray(new TextEncoder().encode(text));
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

const escapeCharacter = (character) => escapeAll(fromText(character));

/** Replaces the characters of a value that a reader would miss by escapes. */
export function reveal(text) {
  return replaceHiddenInValue(text, escapeCharacter);
}

/** Returns a key as one line of text, with `\xNN` for whatever is hidden or not UTF-8, and `\\` for a backslash. */
export function escapeBytes(bytes) {
  return bytes.replace(UTF8_OR_BYTE, (match, utf8) =>
    utf8 ? replaceHiddenInKey(toText(utf8).replaceAll("\\", "\\\\"), escapeCharacter) : escapeAll(match),
  );
}

/** Reverses `escapeBytes`. A backslash that starts no escape stands for itself. */
export function unescapeBytes(text) {
  return fromText(text).replace(/\\(?:\\|x([0-9a-fA-F]{2}))/g, (_, digits) =>
    digits ? String.fromCharCode(parseInt(digits, 16)) : "\\",
  );
}
