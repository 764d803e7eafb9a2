// Shows how a key will change, and makes the change.

import { useLoad, useSession } from "../hooks.js";
import { escapeBytes, fromText, unescapeBytes } from "../lib/bytes.js";
import { hexId } from "../lib/format.js";
import { editable, FORMATS } from "../lib/values.js";
import { exists, replaceAll } from "../lib/writes.js";
import { html, useMemo, useState } from "../preact.js";
import { Diff } from "../widgets/code.js";
import { Dialog } from "../widgets/dialog.js";
import { Editor, loadEditor } from "../widgets/editor.js";
import { Key } from "../widgets/key.js";
import { Notice, Problem } from "../widgets/notice.js";

const ACTIONS = {
  create: { title: "New key", button: "Create", hasEditor: true },
  edit: { title: "Edit", button: "Save", hasEditor: true },
  delete: { title: "Delete", button: "Delete" },
  undo: { title: "Undo the last change of", button: "Undo" },
  restore: { title: "Restore", button: "Restore" },
};

/**
 * `write` is `{ action, key, base, target }`: the version `base` is replaced by `target`, or by what the user makes of
 * it. Calls `onDone(key, revision)` after the change.
 */
export function WriteDialog({ write: { action, key, base, target }, onDone, onCancel }) {
  const { gateway } = useSession();
  const { title, button, hasEditor } = ACTIONS[action];
  const draft = useDocument(hasEditor ? (target?.value ?? "") : null);
  const [keyText, setKeyText] = useState(escapeBytes(key));
  const [isEditing, setEditing] = useState(hasEditor);
  const [state, setState] = useState({});

  const chosenKey = unescapeBytes(keyText);
  const after = hasEditor ? { value: draft.toBytes(draft.text), lease: target?.lease } : target;

  async function submit() {
    if (isEditing) return setEditing(false);

    setState({ isBusy: true });
    try {
      onDone(chosenKey, await replaceAll(gateway, [{ key: chosenKey, before: base, after }]));
    } catch (error) {
      setState({ error });
    }
  }

  function goBack() {
    setState({});
    setEditing(true);
  }

  const keyField = html`
    <label>Key<input class="key" required autocapitalize="off" spellcheck=${false} value=${keyText}
      onInput=${(event) => setKeyText(event.target.value)} /></label>
  `;
  const editor = html`
    <div class="editing" hidden=${!isEditing}>
      ${action === "create" && keyField}
      ${draft.tools && html`<${Editor} ...${draft} hasFocus=${action === "edit"} onInput=${draft.setText} />`}
      <${Problem} error=${draft.error} />
      <${Validity} ...${draft} />
    </div>
  `;

  const asksTwice = !isEditing && draft.isBroken;
  // A broken document can't be indented for the comparison, so it is compared as the editor has shown it.
  const shownBefore = base && (draft.mistake && draft.isIndented ? { value: fromText(draft.original) } : base);
  const review = hasEditor
    ? html`<${Diff} before=${shownBefore} after=${after} />`
    : html`<${Preview} base=${base} target=${target} />`;
  const warning = html`
    <${Notice} tone="warning">
      This is ${base ? "no longer" : "not"} valid ${FORMATS[draft.language].label}, so programs that read it may fail: ${draft.mistake}
    <//>
  `;

  const condition = exists(base) ? `is still at revision ${base.revision}` : "doesn't exist";
  const heading = html`${title} ${!(isEditing && action === "create") && html`<${Key} bytes=${chosenKey} />`}`;
  return html`
    <${Dialog} title=${heading} isHeld=${draft.text !== draft.original || state.isBusy} onSubmit=${submit} onClose=${onCancel}>
      ${hasEditor && editor}
      ${asksTwice && warning}
      ${!isEditing && review}
      <${Problem} error=${state.error} />
      <footer>
        <span class="muted">
          Applies only if the key ${condition}.${target?.lease && ` It will belong to lease ${hexId(target.lease)}.`}
        </span>
        <button type="button" onClick=${onCancel}>Cancel</button>
        ${hasEditor && !isEditing && html`<button type="button" onClick=${goBack}>Back</button>`}
        <button key=${isEditing} class=${exists(after) && !asksTwice ? "primary" : "destructive"}
          disabled=${state.isBusy || (hasEditor && !draft.tools)}
          onClick=${(event) => event.detail > 1 && event.preventDefault()}>
          ${isEditing ? "Review" : asksTwice ? `${button} anyway` : button}
        </button>
      </footer>
    <//>
  `;
}

/** Holds the text into which the user edits `bytes`, which is null without an editor. */
function useDocument(bytes) {
  const { text: original, ...codec } = useMemo(() => editable(bytes ?? ""), []);
  const [text, setText] = useState(original);
  const { data: tools, error } = useLoad(async () => (bytes === null ? null : loadEditor()), []);

  // What was valid must stay so, whatever the new text looks like.
  const expected = useMemo(() => {
    const language = tools?.guessLanguage(codec.toText(original));
    return tools && language !== "text" && !tools.findMistake(codec.toText(original), language) ? language : null;
  }, [tools]);
  const language = expected ?? tools?.guessLanguage(codec.toText(text)) ?? "text";

  const mistake = useMemo(() => tools?.findMistake(codec.toText(text), language), [tools, text]);
  const isBroken = Boolean(mistake) && (expected !== null || original === "");
  return { ...codec, original, text, setText, tools, error, language, mistake, isBroken };
}

/** Says whether the text is valid, and how it will be saved. */
function Validity({ language, mistake, isEscaped, isIndented }) {
  const name = FORMATS[language].label;
  const validity = mistake ? `Not valid ${name}: ${mistake}` : language === "text" ? name : `Valid ${name}`;
  return html`
    <p class="validity ${mistake ? "danger" : language === "text" ? "" : "good"}">
      <span role="status"><span class="dot" />${validity}</span>
      ${isEscaped && html`<span class="muted">\\xNN stands for a special byte</span>`}
      ${isIndented && !mistake && html`<span class="muted">Saved on one line, as before</span>`}
    </p>
  `;
}

/** Shows what will change. `base` may come from a list without values, so it is read again. */
function Preview({ base, target }) {
  const { store } = useSession();
  const { data, error } = useLoad((signal) => store.versions(base.key, { upTo: base.revision, limit: 1 }, signal), []);
  return data ? html`<${Diff} before=${data.versions[0]} after=${target} />` : html`<${Problem} error=${error} />`;
}
