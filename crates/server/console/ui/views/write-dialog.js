// Shows how a key will change, and makes the change.

import { useLoad, useSession } from "../hooks.js";
import { unescapeBytes } from "../lib/bytes.js";
import { fromContent, toContent } from "../lib/content.js";
import { changeOf, conflictOf } from "../lib/draft.js";
import { hexId } from "../lib/format.js";
import { FORMATS } from "../lib/values.js";
import { exists } from "../lib/writes.js";
import { html, useLayoutEffect, useMemo } from "../preact.js";
import { Diff } from "../widgets/code.js";
import { Dialog } from "../widgets/dialog.js";
import { Key } from "../widgets/key.js";
import { Notice, Problem } from "../widgets/notice.js";
import { ConflictNotice, TheirVersion } from "./conflict.js";
import { useSaving } from "./saving.js";
import { useSyntax, ValueField } from "./value-field.js";

const ACTIONS = {
  create: { title: "New key", button: "Create" },
  edit: { title: "Edit", button: "Save" },
  delete: { title: "Delete", button: "Delete" },
  undo: { title: "Undo the last change of", button: "Undo" },
  restore: { title: "Restore", button: "Restore" },
};

const DOUBTS = {
  checking: "Finding out whether the change was made…",
  unchanged: `The server didn't reply, and the key is unchanged so far. You can try again: the change won't be made
    twice.`,
};

/** Shows the draft of the session. Calls `onSaved({ key, revision, isReplaced })` after the change. */
export function WriteDialog({ draft, onSaved }) {
  const { drafts, isWritable } = useSession();
  const { action, keyText, base, target, content, isEditing } = draft;
  const { title, button } = ACTIONS[action];
  const syntax = useSyntax(draft);
  const { save, forget, phase, error } = useSaving(draft, onSaved);

  const close = () => drafts.close(draft);
  const enter = (fields) => drafts.update(draft, { ...fields, isTouched: true });
  useLayoutEffect(() => {
    const leave = () => drafts.isUnsaved || close();
    addEventListener("hashchange", leave);
    return () => removeEventListener("hashchange", leave);
  }, []);

  function goBack() {
    forget();
    drafts.update(draft, { isEditing: true });
  }

  const keyField = html`
    <label>Key<input class="key" required autocapitalize="off" spellcheck=${false} value=${keyText}
      onInput=${(event) => enter({ keyText: event.target.value })} /></label>
  `;
  const editor = html`
    <div class="editing" hidden=${!isEditing}>
      ${action === "create" && keyField}
      <${ValueField} draft=${draft} syntax=${syntax} onChange=${(content) => enter({ content })} />
    </div>
  `;
  const warning = html`
    <${Notice} tone="warning">
      This is ${base ? "no longer" : "not"} valid ${FORMATS[syntax.language].label}, so programs that read it may fail: ${syntax.mistake}
    <//>
  `;

  const theirs = conflictOf(draft);
  const before = theirs ?? base;
  const lease = content ? exists(before) && before.lease : target?.lease;
  const condition = exists(before) ? `is still at revision ${before.revision}` : "doesn't exist";
  const overwrites = Boolean(content) && exists(theirs);
  const asksTwice = !isEditing && (syntax.isBroken || theirs !== null);
  const label = isEditing ? "Review" : overwrites ? "Overwrite their version" : asksTwice ? `${button} anyway` : button;
  const isReady = isEditing ? Boolean(syntax.tools) : isWritable && (phase === "idle" || phase === "unchanged");

  const heading = html`${title} ${!(isEditing && action === "create") && html`<${Key} bytes=${unescapeBytes(keyText)} />`}`;
  return html`
    <${Dialog} title=${heading} isHeld=${drafts.isUnsaved || phase === "sending"} onClose=${close}
      onSubmit=${isEditing ? () => drafts.update(draft, { isEditing: false }) : save}>
      ${theirs && phase === "idle" && html`<${ConflictNotice} draft=${draft} theirs=${theirs} />`}
      ${theirs && content && html`<${TheirVersion} draft=${draft} theirs=${theirs} />`}
      ${overwrites && html`<h2>${isEditing ? "Your version" : "How your version changes theirs"}</h2>`}
      ${content && editor}
      ${!isEditing && syntax.isBroken && warning}
      ${!isEditing && (content ? html`<${Review} draft=${draft} isValid=${!syntax.mistake} />` : html`<${Preview} before=${before} target=${target} />`)}
      ${DOUBTS[phase] && html`<${Notice} tone="warning">${DOUBTS[phase]}<//>`}
      <${Problem} error=${error} />
      ${drafts.isOnlyInMemory && html`<${Notice} tone="warning">The browser can't store this edit, so a reload would discard it.<//>`}
      ${!isWritable && html`<${Notice}>This console is read-only now. Start the server with --ui-write.<//>`}
      <footer>
        <span class="muted">Applies only if the key ${condition}.${lease && ` It will belong to lease ${hexId(lease)}.`}</span>
        <button type="button" onClick=${close}>${draft.sentAt === null ? "Cancel" : "Close"}</button>
        ${content && !isEditing && html`<button type="button" disabled=${phase === "sending"} onClick=${goBack}>Back</button>`}
        <button key=${label} class=${(content || exists(target)) && !asksTwice ? "primary" : "destructive"} disabled=${!isReady}
          onClick=${(event) => event.detail > 1 && event.preventDefault()}>${label}</button>
      </footer>
    <//>
  `;
}

/** Shows what saving an edit will change. */
function Review({ draft, isValid }) {
  function versions() {
    const { before, after } = changeOf(draft);
    if (isValid || !draft.content.isIndented || !exists(before)) return { before, after };
    // A broken document can't be indented for the comparison, so it is compared as the editor has shown it.
    return { before: { value: fromContent({ ...toContent(before.value), isIndented: false }) }, after };
  }
  return html`<${Diff} ...${useMemo(versions, [draft.content, draft.theirs, isValid])} />`;
}

/** Shows what will change. `before` may come from a list without values, so it is read again. */
function Preview({ before, target }) {
  const { store } = useSession();
  const load = (signal) => store.versions(before.key, { upTo: before.revision, limit: 1 }, signal);
  const { data, error } = useLoad(load, [before]);
  return data ? html`<${Diff} before=${data.versions[0]} after=${target} />` : html`<${Problem} error=${error} />`;
}
