// The part of the dialog in which a value is typed or uploaded.

import { useLoad } from "../hooks.js";
import { fromArray } from "../lib/bytes.js";
import { codePoint } from "../lib/characters.js";
import { findHidden, notePaste, toContent } from "../lib/content.js";
import { plural, size } from "../lib/format.js";
import { LINE_ENDS } from "../lib/line-ends.js";
import { FORMATS } from "../lib/values.js";
import { html, useMemo, useRef, useState } from "../preact.js";
import { Editor, loadEditor } from "../widgets/editor.js";
import { Empty, Notice, Problem } from "../widgets/notice.js";

/** A larger file would stall the page. A server with the default limits accepts much less. */
const MAX_FILE_BYTES = 16 << 20;

/**
 * @typedef {import("../lib/draft.js").Draft} Draft
 * @typedef {import("../lib/content.js").Content} Content
 *
 * @typedef {object} Syntax
 * @property {object} [tools] those of `Editor`, once they are loaded
 * @property {Error} [error] why they are not
 * @property {"json" | "yaml" | "text"} language
 * @property {string | null} [mistake]
 * @property {boolean} isBroken whether the mistake is likely to be new
 */

/**
 * @param {Draft} draft
 * @returns {Syntax}
 */
export function useSyntax({ base, content }) {
  const { data: tools, error } = useLoad(async () => content && loadEditor(), []);
  const text = content?.text;

  // What was valid must stay so, whatever the new text looks like.
  const expected = useMemo(() => {
    if (!tools) return null;
    const { text: original = "" } = toContent(base?.value ?? "");
    const language = tools.guessLanguage(original);
    return language !== "text" && !tools.findMistake(original, language) ? language : null;
  }, [tools]);
  const language = expected ?? tools?.guessLanguage(text ?? "") ?? "text";

  const mistake = useMemo(() => {
    if (text === undefined) return expected && "it is not text";
    return tools?.findMistake(text, language);
  }, [tools, text]);
  return { tools, error, language, mistake, isBroken: Boolean(mistake) && (expected !== null || !base?.value) };
}

/** @param {{ draft: Draft, syntax: Syntax, onChange: (content: Content) => void }} props */
export function ValueField({ draft, syntax, onChange }) {
  const { content } = draft;
  const isText = content.text !== undefined;
  const fileInput = useRef();
  const [uploads, setUploads] = useState(0);
  const [error, setError] = useState(null);
  const hidden = useMemo(() => findHidden(content.text ?? ""), [content.text]);

  // The editor keeps the first handlers that it gets, so these read the content from the draft.
  const onInput = (text) => text !== draft.content.text && onChange({ ...draft.content, text });
  const onPaste = (pasted, rest) => onChange(notePaste(draft.content, pasted, rest));

  async function upload({ target }) {
    const [file] = target.files;
    if (!file) return;

    try {
      if (file.size > MAX_FILE_BYTES) throw new Error(`the file is larger than ${size(MAX_FILE_BYTES)}`);
      onChange(toContent(fromArray(new Uint8Array(await file.arrayBuffer()))));
      setUploads((count) => count + 1);
      setError(null);
    } catch (error) {
      setError(error);
    }
    // Otherwise, choosing the same file again would do nothing.
    target.value = "";
  }

  const editor = html`
    <${Editor} key=${uploads} tools=${syntax.tools} text=${content.text} language=${syntax.language}
      hasFocus=${draft.action === "edit"} onInput=${onInput} onPaste=${onPaste} />
  `;
  const binary = () => html`
    <${Empty} title="Binary value of ${size(content.bytes.length)}">
      It can only be replaced as a whole. Upload a file, or <button type="button" onClick=${() => onChange(toContent(""))}>Type a text</button>
    <//>
  `;
  return html`
    ${isText ? syntax.tools && editor : binary()}
    <${Problem} error=${error ?? syntax.error} />
    ${
      hidden &&
      html`<${Notice} tone="warning">
        The text has ${plural(hidden.count, "invisible character")}${hidden.count > 1 ? ", the first of which is" : ":"} ${codePoint(hidden.character)} in line ${hidden.line}.
      <//>`
    }
    <div class="value-tools">
      ${isText && html`<${Validity} ...${syntax} content=${content} />`}
      ${isText && !(content.isIndented && !syntax.mistake) && html`<${LineEndChoice} content=${content} onChange=${onChange} />`}
      <button type="button" onClick=${() => fileInput.current.click()}>Upload a file…</button>
      <input type="file" hidden ref=${fileInput} onChange=${upload} />
    </div>
  `;
}

/**
 * Says whether the text is valid, and how it will be saved.
 *
 * @param {Syntax & { content: Content }} props
 */
function Validity({ language, mistake, content: { isIndented, hasBom } }) {
  const name = FORMATS[language].label;
  const validity = mistake ? `Not valid ${name}: ${mistake}` : language === "text" ? name : `Valid ${name}`;
  return html`
    <p class="validity ${mistake ? "danger" : language === "text" ? "" : "good"}">
      <span role="status"><span class="dot" />${validity}</span>
      ${hasBom && html`<span class="muted">Starts with a byte order mark</span>`}
      ${isIndented && !mistake && html`<span class="muted">Saved on one line, as before</span>`}
    </p>
  `;
}

/** @param {{ content: Content, onChange: (content: Content) => void }} props */
function LineEndChoice({ content, onChange }) {
  const names = [...Object.keys(LINE_ENDS), ...(content.mixed ? ["mixed"] : [])];
  const choose = ({ target }) => onChange({ ...content, lineEnds: target.value, isPasted: false });
  return html`
    <label class="muted">
      Line ends
      <select value=${content.lineEnds ?? "LF"} onChange=${choose}>${names.map((name) => html`<option value=${name}>${name}</option>`)}</select>
    </label>
  `;
}
