// Sends a draft, and follows it until its outcome is known, across reloads and logins.

import { useLoad, useSession } from "../hooks.js";
import { changeOf } from "../lib/draft.js";
import { findOutcome } from "../lib/outcome.js";
import { Conflict, replaceAll } from "../lib/writes.js";
import { useState } from "../preact.js";

/** A reply that takes longer counts as lost, since a broken connection may never report an error. */
const REPLY_MS = 10_000;
/** A write may still be on its way, so an unchanged key is read again this often. */
const POLL_MS = 2000;

/**
 * @typedef {object} Saving
 * @property {() => Promise<void>} save
 * @property {() => void} forget drops the last attempt, so that the draft can be changed
 * @property {"idle" | "sending" | "checking" | "unchanged"} phase
 * @property {Error} [error]
 *
 * @param {import("../lib/draft.js").Draft} draft
 * @param {(saved: { key: string, revision: number, isReplaced?: boolean }) => void} onSaved
 * @returns {Saving}
 */
export function useSaving(draft, onSaved) {
  const { gateway, store, drafts } = useSession();
  const [attempt, setAttempt] = useState({});
  const isInDoubt = draft.sentAt !== null && !attempt.isSending;

  function finish({ key }, outcome) {
    if (drafts.close(draft)) onSaved({ key, ...outcome });
  }

  async function save() {
    const change = changeOf(draft);
    const earlier = draft.sentAt;
    setAttempt({ isSending: true });

    try {
      const sentAt = earlier ?? (await store.resolve({})).newest.revision;
      if (!drafts.update(draft, { sentAt })) return;

      const silence = new Promise((resolve) => setTimeout(resolve, REPLY_MS, null));
      const revision = await Promise.race([replaceAll(gateway, [change]), silence]);
      if (revision) finish(change, { revision });
      else setAttempt({});
    } catch (error) {
      if (draft.sentAt !== null && (error instanceof Conflict || error.isUncertain)) return setAttempt({});
      drafts.update(draft, { sentAt: earlier });
      setAttempt({ error });
    }
  }

  /** Returns the attempt if the key is still unchanged after it. */
  async function check(signal) {
    if (!isInDoubt) return null;
    const change = changeOf(draft);
    const outcome = await findOutcome(store, change, draft.sentAt, signal);

    if (signal.aborted) return null;
    if (outcome.revision) finish(change, outcome);
    else if (outcome.theirs) drafts.update(draft, { theirs: outcome.theirs, sentAt: null });
    else return attempt;
    return null;
  }
  const checked = useLoad(check, [isInDoubt, attempt], (unchanged) => (unchanged ? POLL_MS : null));

  function forget() {
    drafts.update(draft, { sentAt: null });
    setAttempt({});
  }

  if (!isInDoubt) return { save, forget, phase: attempt.isSending ? "sending" : "idle", error: attempt.error };
  const isUnchanged = checked.data === attempt && !checked.error;
  return { save, forget, phase: isUnchanged ? "unchanged" : "checking", error: attempt.error ?? checked.error };
}
