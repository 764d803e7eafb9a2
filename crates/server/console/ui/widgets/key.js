import { escapeBytes } from "../lib/bytes.js";
import { html } from "../preact.js";

/** Keys may be megabytes long. */
const MAX_BYTES = 1024;

/** Returns the text that stands for a key, or for a part of one. */
export function keyText(bytes) {
  return escapeBytes(bytes.slice(0, MAX_BYTES)) + (bytes.length > MAX_BYTES ? "…" : "");
}

/** Shows a key, with emphasis on its last segment. */
export function Key({ bytes }) {
  const text = keyText(bytes);
  const split = text.lastIndexOf("/", text.length - 2) + 1;
  return html`<span class="key" title=${text}><span class="muted">${text.slice(0, split)}</span>${text.slice(split)}</span>`;
}
