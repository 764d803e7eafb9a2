// Asks before a key is changed, and makes the change.

import { useLoad, useSession } from "../hooks.js";
import { escapeBytes, unescapeBytes } from "../lib/bytes.js";
import { hexId } from "../lib/format.js";
import { editable } from "../lib/values.js";
import { exists, replace } from "../lib/writes.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../preact.js";
import { Diff } from "../widgets/code.js";
import { Key } from "../widgets/key.js";
import { Problem } from "../widgets/notice.js";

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
  const editor = useMemo(() => hasEditor && editable(target?.value ?? ""), []);
  const [state, setState] = useState({});
  const dialog = useRef();
  useLayoutEffect(() => dialog.current.showModal(), []);

  async function submit(event) {
    event.preventDefault();
    const fields = event.target.elements;
    const chosenKey = fields.key ? unescapeBytes(fields.key.value) : key;
    const chosen = editor ? { value: editor.toBytes(fields.value.value), lease: target?.lease } : target;
    setState({ isBusy: true });
    try {
      onDone(chosenKey, await replace(gateway, chosenKey, base, chosen));
    } catch (error) {
      setState({ error });
    }
  }

  const condition = exists(base) ? `is still at revision ${base.revision}` : "doesn't exist";
  return html`
    <dialog class="card" ref=${dialog} aria-labelledby="write-title" onClose=${onCancel}>
      <form onSubmit=${submit}>
        <h1 id="write-title">${title} ${action !== "create" && html`<${Key} bytes=${key} />`}</h1>
        ${
          action === "create" &&
          html`
          <label>Key<input name="key" required autocapitalize="off" spellcheck=${false} defaultValue=${escapeBytes(key)} /></label>`
        }
        ${
          editor
            ? html`
              <label>
                ${editor.isEscaped ? "Value, with \\xNN for special bytes" : "Value"}
                <textarea name="value" rows="14" spellcheck=${false} defaultValue=${editor.text} />
              </label>`
            : html`<${Preview} base=${base} target=${target} />`
        }
        <${Problem} error=${state.error} />
        <footer>
          <span class="muted">
            Applies only if the key ${condition}.${target?.lease && ` It will belong to lease ${hexId(target.lease)}.`}
          </span>
          <button type="button" onClick=${() => dialog.current.close()}>Cancel</button>
          <button class=${editor || exists(target) ? "primary" : "destructive"} disabled=${state.isBusy}>${button}</button>
        </footer>
      </form>
    </dialog>
  `;
}

/** Shows what will change. `base` may come from a list without values, so it is read again. */
function Preview({ base, target }) {
  const { store } = useSession();
  const { data, error } = useLoad((signal) => store.versions(base.key, { upTo: base.revision, limit: 1 }, signal), []);
  return data ? html`<${Diff} before=${data.versions[0]} after=${target} />` : html`<${Problem} error=${error} />`;
}
