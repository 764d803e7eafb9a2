// The view "Keys": the tree at one revision, and the selected key.

import { setParams, useDraft, useLoad, useSession } from "../hooks.js";
import { dateTime, duration, moment } from "../lib/format.js";
import { refuseFuture } from "../lib/moment.js";
import { html, useRef, useState } from "../preact.js";
import { BytesInput } from "../widgets/controls.js";
import { Icon } from "../widgets/icon.js";
import { Notice, Problem } from "../widgets/notice.js";
import { KeyPane } from "./key-pane.js";
import { Matches, Recent } from "./search.js";
import { Tree } from "./tree.js";

/** The view looks for a new revision this often. Each open page of the tree is then read again, and adds to the pause. */
const POLL_MS = 2500;
const POLL_MS_PER_PAGE = 150;

/** `written` is the revision of the user's last change. */
export function Keys({ params, written }) {
  const { store, access, isWritable, drafts } = useSession();
  const { prefix = "", find = "", values, key, at } = params;

  const openPages = useRef(0);
  const pauseMs = () => POLL_MS + POLL_MS_PER_PAGE * openPages.current;
  const { data: history, error } = useLoad((signal) => store.resolve({}, signal), [written], pauseMs);
  if (!history) return html`<${Problem} error=${error} />`;

  const canCreate = isWritable && access.writable.length > 0;
  return html`
    <${Problem} error=${error} />
    <${TimeSlider} history=${history} at=${at} />
    <div class="panes ${key ? "has-key" : ""}">
      <section class="card tree-pane" aria-label="Keys">
        <div class="toolbar">
          <${BytesInput} name="find" bytes=${find} label="Search" icon="search" hasShortcut />
          <label class="check"><input type="checkbox" checked=${Boolean(values)} onChange=${(event) => setParams({ values: event.target.checked }, { replace: true })} />In values</label>
          <${BytesInput} name="prefix" bytes=${prefix} label="Filter by prefix" icon="filter" />
          ${
            canCreate &&
            html`
            <button aria-label="New key" title="New key" onClick=${() => drafts.open({ action: "create", key: prefix })}>
              <${Icon} name="plus" />
            </button>`
          }
        </div>
        ${
          find
            ? html`<${Matches} text=${find} prefix=${prefix} inValues=${Boolean(values)} at=${at} written=${written} selected=${key} />`
            : html`<${Tree} key=${prefix} prefix=${prefix} at=${at} newest=${history.newest.revision} selected=${key} openPages=${openPages} />`
        }
      </section>
      <section class="card key-pane" aria-label=${key ? "Selected key" : "Latest writes"}>
        ${
          key
            ? html`<${KeyPane} key=${key} params=${params} newest=${history.newest.revision} />`
            : html`<${Recent} prefix=${prefix} at=${at} />`
        }
      </section>
    </div>
  `;
}

/** Chooses the revision `at`. Without one, the view follows the newest revision. */
function TimeSlider({ history: { oldest, newest, nowMs }, at }) {
  const { store } = useSession();
  const goTo = (revision) => setParams({ at: revision, rev: null, base: null }, { replace: Boolean(at && revision) });
  const [draft, setDraft] = useDraft(at, goTo, 100);
  const stamp = useLoad(async (signal) => at && (await store.resolve({ revision: at }, signal)).at, [at]).data;
  const [error, setError] = useState(null);
  const [uncertain, setUncertain] = useState(null);

  async function goToTime(event) {
    event.preventDefault();
    const unixMs = new Date(event.target.elements.time.value).getTime();

    try {
      // The input has seconds, and means the end of the second.
      const found = await store.resolve({ unix_ms: Math.max(unixMs + 999, 1) });
      refuseFuture(unixMs, found.nowMs);
      goTo(found.at.revision);
      setUncertain(found.isReliable ? null : found.at.revision);
      setError(null);
    } catch (error) {
      setError(error);
    }
  }

  const age = stamp?.unixMs ? `${duration(nowMs - stamp.unixMs)} ago` : "In the past";
  const slide = ({ target }) => setDraft(target.valueAsNumber < newest.revision ? target.valueAsNumber : null);
  // The input is replaced only when the revision is chosen, so that polling doesn't disturb typing.
  const shownMs = (at && stamp?.unixMs) || undefined;

  return html`
    <section class="card time ${at ? "past" : ""}" aria-label="Time">
      <p>
        <${Icon} name="clock" /><strong>${at ? age : "Now"}</strong>
        <span class="muted">revision ${draft ?? newest.revision}</span>
      </p>
      <label class="slider">
        <span class="muted" title="Start of the kept history">${oldest.unixMs ? moment(oldest.unixMs) : "start"}</span>
        <input type="range" aria-label="Revision" min=${Math.max(oldest.revision, 1)} max=${newest.revision}
          value=${draft ?? newest.revision} onInput=${slide} />
      </label>
      <form onSubmit=${goToTime}>
        <${TimeInput} key=${shownMs} initialMs=${shownMs ?? nowMs} />
        <button>Go</button>
        <button type="button" class=${at ? "primary" : ""} disabled=${!at} onClick=${() => goTo(null)}>Now</button>
      </form>
    </section>
    ${
      at &&
      at === uncertain &&
      html`<${Notice} tone="warning">
        Another revision may have been the newest at that time, because the servers' clocks have jumped or disagree, or
        because the store was restored since.
      <//>`
    }
    <${Problem} error=${error} />
  `;
}

function TimeInput({ initialMs }) {
  const [initial] = useState(dateTime(initialMs).replace(" ", "T"));
  return html`<input name="time" type="datetime-local" step="1" required aria-label="Go to time" defaultValue=${initial} />`;
}
