import assert from "node:assert/strict";
import { test } from "node:test";

import { isEditorMarkup } from "../../ui/lib/markup.js";
import { findMistake, guessLanguage } from "../../ui/lib/syntax.js";
import { yamlSpans } from "../../ui/lib/yaml.js";

test("the language is guessed from the beginning", () => {
  const texts = ['{"a": 7,, oops', "[1", "# note\na:\n  - b\n", "[section]\na=1", "http://host", "on"];
  assert.deepEqual(texts.map(guessLanguage), ["json", "json", "yaml", "text", "text", "text"]);
});

test("mistakes are found", () => {
  assert.ok(findMistake('{"replicas": 7,, oops', "json"));
  for (const text of ["a: [1", "a: 1\na: 2", "a: 1\n b: 2", "oops", ""]) assert.ok(findMistake(text, "yaml"), text);
  assert.equal(findMistake("a: 1\n---\n- b", "yaml"), null);
});

test("colours keep every character of YAML", () => {
  for (const line of ["", "  - a: b # c", "# a: b", "url: http://a", ":", "- - x", "a:"]) {
    assert.equal(
      yamlSpans(line)
        .map(({ text }) => text)
        .join(""),
      line,
    );
  }
});

test("only the editor's own tags may become markup", () => {
  assert.ok(isEditorMarkup('<div class=pce-line aria-hidden=true><span class="token key atrule">&lt;b></span></div>'));
  for (const text of ["<img src=x>", '<span class="token a" onclick="x">', "<<span>", "<!--"]) {
    assert.ok(!isEditorMarkup(text), text);
  }
});
