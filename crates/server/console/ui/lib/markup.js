// The only markup that the page may make from strings: that of the editor's lines and colours.

const FRAME =
  "<div><div class=pce-wrapper><div class=pce-overlays><textarea class=pce-textarea spellcheck=false autocapitalize=off autocomplete=off>";
const TAGS = ["<div class=pce-line aria-hidden=true>", '<span class="token [\\w -]+">', "</div>", "</span>"];
const OTHER_TAG = new RegExp(`(?!${TAGS.join("|")})<`);

/** Returns whether a string has no other tags than those of the editor. */
export function isEditorMarkup(text) {
  return text === FRAME || !OTHER_TAG.test(text);
}
