import assert from "node:assert/strict";
import { test } from "node:test";

import { fromText } from "../../ui/lib/bytes.js";
import { findHidden, fromContent, notePaste, toContent } from "../../ui/lib/content.js";

/**
 * @param {string} bytes
 * @param {string} text what the user makes of them in the editor
 */
const edit = (bytes, text) => fromContent({ ...toContent(bytes), text });

/**
 * @param {string[]} parts
 * @param {number} length
 * @returns {string[]} all sequences of up to so many parts
 */
function sequences(parts, length) {
  return length === 0
    ? [""]
    : ["", ...sequences(parts, length - 1).flatMap((rest) => parts.map((part) => part + rest))];
}

test("a value that isn't edited keeps every byte", () => {
  const parts = ["\r", "\n", "[]", " ", "\\x41", "\0", "\xff", fromText("\ufeff"), fromText("\u00a0")];
  for (const bytes of sequences(parts, 4)) {
    const content = JSON.parse(JSON.stringify(toContent(bytes)));
    assert.doesNotMatch(content.text ?? "", /\r/);
    assert.equal(fromContent(content), bytes);
  }
});

test("what is saved opens as it was typed, whatever the line ends", () => {
  for (const bytes of sequences(["\r", "\n", "a"], 4)) {
    for (const text of sequences(["\n", "a", "b"], 4)) assert.equal(toContent(edit(bytes, text)).text, text);
  }
});

test("an edit keeps the line ends and the byte order mark, and backslashes mean themselves", () => {
  assert.equal(edit("\xef\xbb\xbfa\r\nb\r\n", "a\\\\\nnew\\x41\nb\n"), "\xef\xbb\xbfa\\\\\r\nnew\\x41\r\nb\r\n");
  assert.equal(edit("a\rb", "a\nb\n"), "a\rb\r");
});

test("mixed line ends stay with their lines", () => {
  const edits = {
    "A\ntwo\nthree\nfour": "A\r\ntwo\nthree\rfour",
    "two\nthree\nfour": "two\nthree\rfour",
    "one\nthree\nfour": "one\r\nthree\rfour",
    "onetwo\nthree\nfour": "onetwo\nthree\rfour",
    "one!\nthree\nfour": "one!\r\nthree\rfour",
    "one\nt\nwo\nthree\nfour": "one\r\nt\nwo\nthree\rfour",
    "one\nnew\ntwo\nthree\nfour": "one\r\nnew\r\ntwo\nthree\rfour",
    "new\none\ntwo\nthree\nfour\n": "new\r\none\r\ntwo\nthree\rfour\r",
  };
  for (const [text, saved] of Object.entries(edits)) assert.equal(edit("one\r\ntwo\nthree\rfour", text), saved);
});

test("mixed line ends survive an edit of thousands of lines", () => {
  const lines = (indent) => Array.from({ length: 3000 }, (_, n) => `${indent}${n}${n % 3 ? "\n" : "\r\n"}`).join("");
  assert.equal(edit(lines(""), toContent(lines("  ")).text), lines("  "));
});

test("JSON on one line stays on one line, with its numbers and strings as they are", () => {
  const value = '{"id":12345678901234567890,"text":"a, \\" b"}';
  const { text } = toContent(value);
  assert.equal(text.split("\n").length, 4);
  assert.equal(edit(value, text.replace("id", "ID")), value.replace("id", "ID"));
  assert.equal(toContent('{"a": 1}').text, '{"a": 1}');
});

test("pasted line ends count only if the value has none of its own", () => {
  const pasted = notePaste(toContent(""), "a\r\nb", "");
  assert.equal(pasted.lineEnds, "CRLF");
  assert.equal(notePaste(pasted, "c\nd", "a\nb").lineEnds, "CRLF");
  assert.equal(notePaste(pasted, "c\nd", "").lineEnds, "LF");
  assert.equal(notePaste(toContent("a\n"), "a\r\nb", "").lineEnds, "LF");
});

test("characters that the editor can't show are found", () => {
  assert.equal(findHidden("❤️\n\t\u00a0"), null);
  assert.deepEqual(findHidden("a\nb\u202e\n\u200b"), { count: 2, character: "\u202e", line: 2 });
});
