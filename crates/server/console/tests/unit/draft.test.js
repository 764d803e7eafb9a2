import assert from "node:assert/strict";
import { test } from "node:test";

import { changeOf, DraftKeeper } from "../../ui/lib/draft.js";

/** Returns a keeper with an edit by ada, and a function that returns the keeper after a reload. */
function startEdit() {
  const items = new Map();
  const storage = {
    getItem: (name) => items.get(name) ?? null,
    removeItem: (name) => items.delete(name),
    setItem(name, text) {
      if (text.length > 1000) throw new Error("quota exceeded");
      items.set(name, text);
    },
  };

  const reload = () => new DraftKeeper(storage, "draft");
  const keeper = reload();
  keeper.setUser("ada");
  keeper.open({ action: "edit", key: "/a", base: { key: "/a", value: "old", revision: 2, lease: "7" } });
  const type = (text) => keeper.update(keeper.draft, { content: { ...keeper.draft.content, text }, isTouched: true });
  return { keeper, reload, type };
}

test("a draft is stored only while there is something to lose", () => {
  const { keeper, reload, type } = startEdit();
  assert.equal(reload().draft, null);
  type("new");
  assert.deepEqual(changeOf(reload().draft).after, { value: "new", lease: "7" });
  keeper.close(keeper.draft);
  assert.equal(reload().draft, null);
});

test("a draft that is too large leaves no older one behind", () => {
  const { keeper, reload, type } = startEdit();
  type("new");
  type("x".repeat(1000));
  assert.deepEqual([keeper.isOnlyInMemory, reload().draft], [true, null]);
});

test("another user discards a draft, and a late reply doesn't bring it back", () => {
  const { keeper, reload, type } = startEdit();
  type("new");
  const { draft } = keeper;
  keeper.setUser("ada");
  assert.equal(keeper.draft, draft);
  keeper.setUser("bob");
  assert.equal(keeper.update(draft, { sentAt: 5 }), false);
  assert.equal(reload().draft, null);
});

test("after a conflict, the other version gives the condition and the lease, but only for its key", () => {
  const { draft } = startEdit().keeper;
  const theirs = { key: "/a", value: "theirs", revision: 3, lease: null };
  assert.deepEqual(changeOf({ ...draft, theirs }), { key: "/a", before: theirs, after: { value: "old", lease: null } });
  assert.equal(changeOf({ ...draft, theirs, base: null, keyText: "/b" }).before, null);
});
