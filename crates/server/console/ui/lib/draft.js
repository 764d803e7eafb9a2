// Keeps the change that the user is preparing outside of the components, which a login or a reload replaces.

import { escapeBytes, unescapeBytes } from "./bytes.js";
import { fromContent, toContent } from "./content.js";
import { exists } from "./writes.js";

/**
 * @typedef {import("./outcome.js").Version} Version
 *
 * @typedef {object} Draft
 * @property {"create" | "edit" | "delete" | "undo" | "restore"} action
 * @property {string} keyText the key, with escapes
 * @property {Version | null} base the version from which the user has started
 * @property {Version | null} target the version to bring back, if there is no content
 * @property {import("./content.js").Content | null} content
 * @property {boolean} isEditing false while the user reviews the change
 * @property {boolean} isTouched whether the user has entered anything
 * @property {import("./outcome.js").Theirs | null} theirs a version that someone else has written since `base`
 * @property {number | null} sentAt the store's revision before the change was sent, until the outcome is known
 */

/**
 * @param {Draft} draft
 * @returns {import("./outcome.js").Theirs | null} the conflict, unless the user has chosen another key since
 */
export function conflictOf({ theirs, keyText }) {
  return theirs?.key === unescapeBytes(keyText) ? theirs : null;
}

/**
 * @param {Draft} draft
 * @returns {import("./outcome.js").Change} what saving the draft writes
 */
export function changeOf(draft) {
  const { keyText, base, target, content } = draft;
  const before = conflictOf(draft) ?? base;
  const after = content ? { value: fromContent(content), lease: exists(before) ? before.lease : null } : target;
  return { key: unescapeBytes(keyText), before, after };
}

/** Holds the one draft of a tab. A draft may be secret, so it is stored only when there is something to lose. */
export class DraftKeeper {
  #storage;
  #name;

  /** @type {Draft | null} */
  draft = null;
  /** @type {string | null} Whose draft it is. Null without authentication. */
  user = null;
  /** Whether the browser has refused to store the draft, so that a reload would lose it. */
  isOnlyInMemory = false;
  onChange = () => {};

  /**
   * @param {Storage} storage
   * @param {string} name of the item in it
   */
  constructor(storage, name) {
    this.#storage = storage;
    this.#name = name;
    const { draft = null, user = null } = JSON.parse(storage.getItem(name)) ?? {};
    Object.assign(this, { draft, user });
  }

  /** Whether closing the draft would lose the user's work, or the outcome of a save. */
  get isUnsaved() {
    return this.draft !== null && (this.draft.isTouched || this.draft.sentAt !== null);
  }

  /**
   * Says who uses the page now, and discards the draft of anybody else.
   *
   * @param {string | null} user
   */
  setUser(user) {
    if (user === null || user === this.user) return;
    if (this.user !== null) this.draft = null;
    this.user = user;
    this.#store();
  }

  /** @param {{ action: Draft["action"], key: string, base?: Version, target?: Version | null }} write */
  open({ action, key, base = null, target = null }) {
    const isEditing = action === "create" || action === "edit";
    const content = isEditing ? toContent(base?.value ?? "") : null;
    const keyText = escapeBytes(key);
    this.draft = { action, keyText, base, target, content, isEditing, isTouched: false, theirs: null, sentAt: null };
    this.#store();
  }

  /**
   * @param {Draft} draft
   * @param {Partial<Draft>} fields
   * @returns {boolean} false if that draft is closed, as it may be when a reply arrives
   */
  update(draft, fields) {
    if (draft !== this.draft) return false;
    Object.assign(draft, fields);
    this.#store();
    return true;
  }

  /**
   * @param {Draft | null} draft
   * @returns {boolean} false if that draft was closed already
   */
  close(draft) {
    if (draft !== this.draft) return false;
    this.draft = null;
    this.#store();
    return true;
  }

  #store() {
    // If the new state is too large, an older one must not come back in its place.
    this.#storage.removeItem(this.#name);
    try {
      if (this.isUnsaved) this.#storage.setItem(this.#name, JSON.stringify({ user: this.user, draft: this.draft }));
      this.isOnlyInMemory = false;
    } catch {
      this.isOnlyInMemory = true;
    }
    this.onChange();
  }
}
