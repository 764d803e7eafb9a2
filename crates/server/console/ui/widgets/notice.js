import { Code } from "../lib/gateway.js";
import { link } from "../lib/route.js";
import { html } from "../preact.js";
import { Icon } from "./icon.js";

/** A message across its container. The tone is "info", "good", "warning" or "danger". `action` is a button. */
export function Notice({ tone = "info", action, children }) {
  return html`
    <div class="notice ${tone}" role=${tone === "danger" ? "alert" : "status"}>
      ${tone !== "info" && html`<${Icon} name=${tone === "good" ? "check" : "alert"} />`}
      <span>${children}</span>
      ${action}
    </div>
  `;
}

/** Shows an error, if there is one. */
export function Problem({ error }) {
  if (!error) return null;
  const message = error.message.replace(/^./, (first) => first.toUpperCase()).replace(/\.?$/, ".");
  const hint = error.code === Code.UNIMPLEMENTED && " A relay can't show this if its source is etcd.";
  return html`<${Notice} tone="danger">${message}${hint}<//>`;
}

/** Fills the place of content that doesn't exist. */
export function Empty({ title, children }) {
  return html`<div class="empty"><strong>${title}</strong>${children && html`<p>${children}</p>`}</div>`;
}

/** Offers a search to someone who may have taken a prefix for one. */
export function PrefixHint({ prefix }) {
  if (!prefix || prefix.endsWith("/")) return null;
  return html`<br />The filter is a prefix. <a href=${link("keys", { find: prefix })}>Search all keys for this text</a>`;
}
