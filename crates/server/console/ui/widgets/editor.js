// An editor with colours and checks for JSON and YAML. `loadEditor` fetches its libraries when they are first needed.

import { isEditorMarkup } from "../lib/markup.js";
import { html, useLayoutEffect, useRef } from "../preact.js";

/** Longer texts get a plain text area, since colouring them after each keystroke would be slow. */
const MAX_COLOURED_LENGTH = 50_000;
const LIBRARY = "../vendor/prism-code-editor/dist/";

// The library assigns strings to `innerHTML`, which the Content-Security-Policy allows only through this policy.
globalThis.trustedTypes?.createPolicy("default", { createHTML: (text) => (isEditorMarkup(text) ? text : null) });

/** Returns the `tools` of `Editor`, which include the functions of syntax.js. */
export async function loadEditor() {
  const files = ["../lib/syntax.js", `${LIBRARY}index.js`];
  files.push(...["json", "yaml"].map((language) => `${LIBRARY}prism/languages/${language}.js`));
  const [syntax, { createEditor }] = await Promise.all(files.map((file) => import(file)));
  return { ...syntax, createEditor };
}

/**
 * Starts with `text`, and calls `onInput` with each new text. That has only LF, so it first calls `onPaste(pasted, rest)`
 * with inserted text as it was, and with the text that stays.
 */
export function Editor({ tools, text, language, hasFocus, onInput, onPaste }) {
  const container = useRef();
  const editor = useRef();
  const { current: isPlain } = useRef(text.length > MAX_COLOURED_LENGTH);

  useLayoutEffect(() => {
    if (isPlain) return;

    const options = { value: text, language, wordWrap: true, onUpdate: onInput };
    const { textarea, keyCommandMap } = (editor.current = tools.createEditor(container.current, options));
    textarea.ariaLabel = "Value";

    keyCommandMap.Enter = (_event, [start], value) => {
      const [indent] = /^[ \t]*/.exec(value.slice(0, start).split("\n").at(-1));
      // Unlike other ways to insert text, this one can be undone.
      return document.execCommand("insertText", false, `\n${indent}`);
    };
    if (hasFocus) textarea.focus();
  }, []);

  const colours = text.length > MAX_COLOURED_LENGTH ? "text" : language;
  useLayoutEffect(() => editor.current?.setOptions({ language: colours }), [colours]);

  function insert({ target: { value, selectionStart, selectionEnd } }, pasted) {
    if (pasted && value !== undefined) onPaste(pasted, value.slice(0, selectionStart) + value.slice(selectionEnd));
  }
  const handlers = {
    onPaste: (event) => insert(event, event.clipboardData.getData("text/plain")),
    onDrop: (event) => insert(event, event.dataTransfer.getData("text/plain")),
    // Keyboards on a screen paste in this way.
    onBeforeInput: (event) => event.data?.includes("\r") && insert(event, event.data),
  };

  if (!isPlain) return html`<div class="editor" ref=${container} ...${handlers} />`;
  return html`<textarea class="editor" aria-label="Value" spellcheck=${false} value=${text} ...${handlers} onInput=${(event) => onInput(event.target.value)} />`;
}
