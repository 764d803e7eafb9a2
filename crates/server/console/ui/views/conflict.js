// Shows what someone else has written while the user prepared a change.

import { moment } from "../lib/format.js";
import { formatsOf } from "../lib/values.js";
import { exists } from "../lib/writes.js";
import { html, useState } from "../preact.js";
import { Diff, Value } from "../widgets/code.js";
import { Choice } from "../widgets/controls.js";
import { Notice } from "../widgets/notice.js";

/** @typedef {{ draft: import("../lib/draft.js").Draft, theirs: import("../lib/outcome.js").Theirs }} Props */

/** @param {Props} props */
export function ConflictNotice({ draft: { base }, theirs }) {
  const { revision, unixMs, user, isDeleted, mayFollowOurs } = theirs;
  const details = [user && `by ${user}`, unixMs > 0 && moment(unixMs)].filter(Boolean).join(", ");
  const event = `${isDeleted ? "deleted" : "written"}${revision ? ` at revision ${revision}` : ""}`;

  return html`
    <${Notice} tone="danger">
      ${!base && !isDeleted ? "The key exists already. It" : "In the meantime, the key"} was ${event}${details && ` (${details})`}.
      ${mayFollowOurs ? " History was compacted, so it can't tell whether your change was made before that." : " Your change was not made."}
      ${isDeleted && base?.lease && " The key had a lease. If you save it again, it has none, and won't expire."}
    <//>
  `;
}

/** @param {Props} props */
export function TheirVersion({ draft: { base }, theirs }) {
  const [show, setShow] = useState("change");
  if (!exists(theirs)) return null;

  return html`
    <section class="theirs" aria-label="Their version">
      <${Choice} label="Show" options=${{ change: "Their change", value: "Their value" }} value=${show} onChange=${setShow} />
      ${
        show === "change"
          ? html`<${Diff} before=${base} after=${theirs} />`
          : html`<${Value} bytes=${theirs.value} format=${formatsOf(theirs.value)[0]} />`
      }
    </section>
  `;
}
