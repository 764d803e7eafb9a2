// Shows what a restore will change, and applies it.

import { useLeaveWarning, useLoad, useSession } from "../hooks.js";
import { checkUndo, kindOf } from "../lib/changes.js";
import { count, dateTime, plural } from "../lib/format.js";
import { applyRestore, isAtomic, planRestore } from "../lib/restore.js";
import { html, useState } from "../preact.js";
import { Diff } from "../widgets/code.js";
import { Dialog } from "../widgets/dialog.js";
import { Key } from "../widgets/key.js";
import { Empty, Notice, Problem } from "../widgets/notice.js";

const VERBS = { create: "create", update: "revert", delete: "delete" };
const KEYS_PER_STEP = 50;
/** So many keys show their values at once. */
const OPEN_KEYS = 10;
/** A warning names so many writes. */
const NAMED_WRITES = 3;

const DOUBTS = {
  unreliable: `Another revision may have been the newest at that time, because the servers' clocks have jumped or
    disagree, or because the store was restored since. Check the revision, and enter it under From.`,
  empty: `The store was still empty at that time, so all of these keys would be deleted. Choose a later moment, or enter
    1 under From to delete them anyway.`,
};

/**
 * `restore` is `{ keys, target, seen, doubt }`: the sorted keys, the revision to restore, the newest revision that the
 * user has seen, and a reason to refuse. To undo a group of a comparison, it also has `group` and `span`. Calls
 * `onWritten({ keys, base, revision })` if keys may have been written, also after a failure, which leaves `revision` unset.
 */
export function RestoreDialog({ restore: { keys, target, seen, doubt, group, span }, onWritten, onClose }) {
  const { gateway, store, access, isWritable } = useSession();
  // The plan must not change while the user reads it, not even if the tab was hidden meanwhile.
  const [plan, setPlan] = useState(null);
  const [state, setState] = useState({});
  /** The keys that failed attempts may have written, and the revision before the first attempt. */
  const [earlier, setEarlier] = useState(null);

  async function load(signal) {
    if (plan || doubt) return;
    const { at } = await store.resolve({ revision: target }, signal);
    const planned = await planRestore(store, access, keys, target, signal);
    const check = group && (await checkUndo(store, access.readable, { group, span, target }, signal));
    if (!signal.aborted) setPlan({ ...planned, check, unixMs: at.unixMs });
  }
  const { error } = useLoad(load, [Boolean(plan)]);

  useLeaveWarning(() => state.isBusy);

  const { changes = [] } = plan ?? {};
  async function apply() {
    let applied = 0;
    const outcome = (written) => ({
      keys: [...new Set([...(earlier?.keys ?? []), ...written.map(({ key }) => key)])].sort(),
      base: earlier?.base ?? plan.base,
    });

    setState({ isBusy: true, applied });
    try {
      const revision = await applyRestore({ gateway, store }, plan, (done) =>
        setState({ isBusy: true, applied: (applied = done) }),
      );
      onWritten({ ...outcome(changes), revision });
      onClose();
    } catch (error) {
      setState({ error, applied });
      if (applied === 0 && !error.isUncertain) return;

      const partial = outcome(error.isUncertain ? changes : changes.slice(0, applied));
      setEarlier(partial);
      onWritten(partial);
    }
  }

  function planAgain() {
    setPlan(null);
    setState({});
  }

  const deleted = changes.filter(({ after }) => !after).length;
  const question = `Restore ${plural(changes.length, "key")}${deleted > 0 ? `, deleting ${count(deleted)}` : ""}`;
  const title = html`Back to revision ${target} <span class="muted">${plan?.unixMs > 0 && dateTime(plan.unixMs)}</span>`;

  const stopped = html`
    <${Notice} tone="warning">
      Stopped after ${count(state.applied)} of ${plural(changes.length, "key")}.
      ${state.error?.isUncertain && " One more transaction may have been applied."}
    <//>
  `;
  const submit = state.error
    ? html`<button type="button" class="primary" onClick=${planAgain}>Preview again</button>`
    : html`
      <button class=${deleted > 0 ? "destructive" : "primary"} disabled=${state.isBusy || !isWritable}>
        ${state.isBusy ? `Restored ${count(state.applied)} of ${count(changes.length)}…` : question}
      </button>`;

  return html`
    <${Dialog} title=${title} isHeld=${state.isBusy} onSubmit=${apply} onClose=${onClose}>
      ${doubt && html`<${Notice} tone="danger">${DOUBTS[doubt]}<//>`}
      ${plan?.check && html`<${UndoWarnings} ...${plan.check} user=${group.user} changes=${changes} />`}
      ${plan ? html`<${Plan} ...${plan} seen=${seen} />` : !doubt && !error && html`<${Empty} title="Comparing with the current values…" />`}
      ${!isWritable && html`<${Notice}>This console is read-only. Start the server with --ui-write, or use stentorctl restore-keys.<//>`}
      <${Problem} error=${error ?? state.error} />
      ${state.error && stopped}
      <footer>
        <span class="muted">${changes.length > 0 && "Writes new revisions, so it can be undone. Stops if someone changes one of the keys meanwhile."}</span>
        <button type="button" disabled=${state.isBusy} onClick=${onClose}>${changes.length > 0 && !state.error ? "Cancel" : "Close"}</button>
        ${changes.length > 0 && submit}
      </footer>
    <//>
  `;
}

/** Warns if an undo takes back less or more than its author has done. */
function UndoWarnings({ kept, foreign, isComplete, user, changes }) {
  const written = new Set(changes.map(({ key }) => key));
  const reverted = foreign.filter(({ key }) => written.has(key));

  const toItem = (write, index) =>
    html`${index > 0 && ", "}<${Key} bytes=${write.key} /> (${write.user && `${write.user}, `}revision ${write.revision})`;
  const warn = (writes, describe, advice) =>
    writes.length > 0 &&
    html`<${Notice} tone="warning">
      ${describe(plural(writes.length, "write"))}: ${writes.slice(0, NAMED_WRITES).map(toItem)}${writes.length > NAMED_WRITES && ", …"}. ${advice}
    <//>`;

  return html`
    ${warn(
      kept,
      (writes) => `This doesn't undo ${writes} ${user ? `that ${user} made` : "made"} at about the same time`,
      "Such keys were written again later, or are not in this group.",
    )}
    ${warn(reverted, (writes) => `This also reverts ${writes} ${user ? "by someone else" : "that may be someone else's"}`)}
    ${
      !isComplete &&
      html`<${Notice} tone="warning">
        There were too many writes at that time to check them all. This may leave some of the author's, and revert some of others.
      <//>`
    }
  `;
}

function Plan({ base, changes, leased, forbidden, seen }) {
  const [limit, setLimit] = useState(KEYS_PER_STEP);
  const isNewer = ({ before, deletion }) => (before ?? deletion)?.revision > seen;
  const newer = changes.filter(isNewer);
  const ordered = [...newer, ...changes.filter((change) => !isNewer(change))];

  const notice = (list, tone, text) =>
    list.length > 0 && html`<${Notice} tone=${tone}>${text(plural(list.length, "key"))}<//>`;
  return html`
    ${notice(newer, "warning", (keys) => `${keys} changed again after revision ${seen}. Restoring also reverts that.`)}
    ${notice(leased, "info", (keys) => `Skips ${keys} with a lease. Such keys belong to running programs.`)}
    ${notice(forbidden, "warning", (keys) => `Skips ${keys} that you may not write.`)}
    ${
      !isAtomic(changes) &&
      html`<${Notice} tone="warning">
        This may take several transactions, and clients can see the states in between. If it is interrupted, restoring revision ${base} undoes it.
      <//>`
    }
    ${changes.length === 0 && html`<${Empty} title="Nothing to restore" />`}
    <ul class="plan scroll" hidden=${changes.length === 0}>
      ${ordered.slice(0, limit).map((change, index) => html`<${Step} key=${change.key} change=${change} isNewer=${isNewer(change)} opens=${index < OPEN_KEYS} />`)}
      ${
        changes.length > limit &&
        html`<li><button type="button" class="more" onClick=${() => setLimit(limit * 4)}>Show more (${count(changes.length - limit)} left)</button></li>`
      }
    </ul>
  `;
}

function Step({ change, isNewer, opens }) {
  const [isOpen, setOpen] = useState(opens);
  const kind = kindOf(change);

  return html`
    <li class="difference">
      <header>
        <button type="button" class="disclosure" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>
          <span class="badge ${kind}">${VERBS[kind]}</span><${Key} bytes=${change.key} />
        </button>
        ${isNewer && html`<span class="badge warning">changed again</span>`}
      </header>
      ${isOpen && html`<${Diff} before=${change.before} after=${change.after} />`}
    </li>
  `;
}
