// Buttons that take a value out of the page, byte for byte.

import { toText } from "../lib/bytes.js";
import { html, useEffect, useState } from "../preact.js";
import { Icon } from "./icon.js";

const EXTENSIONS = { json: ".json", yaml: ".yaml", text: ".txt" };
const FEEDBACK_MS = 1500;

/** `navigator.clipboard` exists only with TLS and on localhost. This works everywhere. */
function copy(text) {
  function fill(event) {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  }

  document.addEventListener("copy", fill);
  const isCopied = document.execCommand("copy");
  document.removeEventListener("copy", fill);
  return isCopied;
}

function download({ key, value }, format) {
  const name = (toText(key) ?? "").split("/").findLast(Boolean)?.slice(0, 100) ?? "value";
  const bytes = Uint8Array.from(value, (byte) => byte.charCodeAt(0));
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  const extension = name.includes(".") ? "" : (EXTENSIONS[format] ?? ".bin");
  Object.assign(document.createElement("a"), { href, download: name + extension }).click();
  URL.revokeObjectURL(href);
}

/** `format` is the most specific format of the version's value. Binary values can't be copied. */
export function Export({ version, format }) {
  const [feedback, setFeedback] = useState("");
  useEffect(() => {
    const timer = setTimeout(() => setFeedback(""), FEEDBACK_MS);
    return () => clearTimeout(timer);
  }, [feedback]);

  const button = (icon, label, onClick) =>
    html`<button class="quiet" aria-label=${label} title=${label} onClick=${onClick}><${Icon} name=${icon} /></button>`;
  const onCopy = () => setFeedback(copy(toText(version.value)) ? "Copied" : "The browser refused to copy");
  return html`
    <span class="export">
      <span class="muted" role="status">${feedback}</span>
      ${Object.hasOwn(EXTENSIONS, format) && button("copy", "Copy the value", onCopy)}
      ${button("download", "Download the value", () => download(version, format))}
    </span>
  `;
}
