import { Code } from "../lib/gateway.js";
import { html } from "../preact.js";
import { Icon } from "./icon.js";

/** A message across its container. The tone is "info", "warning" or "danger". */
export function Notice({ tone = "info", children }) {
  return html`
    <div class="notice ${tone}" role=${tone === "danger" ? "alert" : "status"}>
      ${tone !== "info" && html`<${Icon} name="alert" />`}
      <span>${children}</span>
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
