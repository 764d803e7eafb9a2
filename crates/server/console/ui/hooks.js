// Connects components to the server and the URL. A component's requests end when it is removed.

import { clock } from "./lib/clock.js";
import { link, parseRoute } from "./lib/route.js";
import { createContext, useContext, useEffect, useLayoutEffect, useMemo, useState } from "./preact.js";

const RETRY_MS = 2000;
/** A scan pauses after this many pages, however little it has found. */
const PAGES_PER_SCAN = 100;

/** Provides `{ gateway, store, access, isWritable, drafts }`. */
export const Session = createContext(null);
export const useSession = () => useContext(Session);

/** Returns the result of `read`, and renders again after each `event` of `target`. */
function useBrowserState(target, event, read) {
  const [, setValue] = useState(read);
  useLayoutEffect(() => {
    const update = () => setValue(read());
    target.addEventListener(event, update);
    return () => target.removeEventListener(event, update);
  }, []);
  return read();
}

/** Returns `{ view, params }`. */
export function useRoute() {
  return parseRoute(useBrowserState(window, "popstate", () => location.hash));
}

/** Changes parameters of the current view. With `replace`, the back button skips the previous state. */
export function setParams(changes, { replace = false } = {}) {
  const { view, params } = parseRoute(location.hash);
  history[replace ? "replaceState" : "pushState"](null, "", link(view, { ...params, ...changes }));
  dispatchEvent(new PopStateEvent("popstate"));
}

/** Makes the browser ask before it leaves the page, if `hasWork()` is true then. */
export function useLeaveWarning(hasWork) {
  useLayoutEffect(() => {
    const ask = (event) => hasWork() && event.preventDefault();
    addEventListener("beforeunload", ask);
    return () => removeEventListener("beforeunload", ask);
  });
}

/** Runs `task(signal)` while the tab is visible, and restarts it when `inputs` change. */
export function useTask(task, inputs) {
  const isHidden = useBrowserState(document, "visibilitychange", () => document.hidden);
  useEffect(() => {
    if (isHidden) return;
    const controller = new AbortController();
    task(controller.signal);
    return () => controller.abort();
  }, [isHidden, ...inputs]);
}

/**
 * Returns `{ data, error }` from `load(signal)`, and loads again when `inputs` change. The previous data remains until
 * new data arrives. With `pauseMs(data)`, it polls. It retries while the server is unavailable.
 */
export function useLoad(load, inputs, pauseMs = () => null) {
  const [state, setState] = useState({});

  useTask(async (signal) => {
    for (let pause = 0; pause !== null && !signal.aborted;) {
      try {
        const data = await load(signal);
        if (signal.aborted) return;
        setState({ data });
        pause = pauseMs(data);
      } catch (error) {
        if (signal.aborted) return;
        setState(({ data }) => ({ data: error.isTransient ? data : undefined, error }));
        pause = error.isTransient ? RETRY_MS : null;
      }

      if (pause !== null) await clock.sleep(pause, signal);
    }
  }, inputs);

  return state;
}

/**
 * Collects the pages `{ items, next, examined }` of `read(start, signal)`, until `next` is empty. Pauses after about
 * `limit` items, and starts again when `inputs` change. Returns `{ items, next, examined, isDone, isRunning, error, stop,
 * resume }`.
 */
export function useScan(read, inputs, limit) {
  const [, render] = useState();
  const scan = useMemo(() => ({ items: [], next: "", examined: 0, isDone: false, isRunning: true }), inputs);

  function update(fields) {
    Object.assign(scan, fields);
    render({});
  }

  async function run(signal) {
    const goal = scan.items.length + limit;
    try {
      for (let pages = 1; scan.isRunning; pages++) {
        const { items, next, examined = 0 } = await read(scan.next, signal);
        if (signal.aborted) return;

        const all = [...scan.items, ...items];
        const isRunning = next !== "" && all.length < goal && pages < PAGES_PER_SCAN;
        update({ items: all, next, examined: scan.examined + examined, isDone: next === "", isRunning });
      }
    } catch (error) {
      if (!signal.aborted) update({ error, isRunning: false });
    }
  }

  useTask(run, [scan, scan.isRunning]);
  return { ...scan, stop: () => update({ isRunning: false }), resume: () => update({ isRunning: true, error: null }) };
}

/**
 * Returns `[draft, setDraft]` for an input that changes `value`. Calls `commit(draft)` when the user pauses, so that
 * not every keystroke causes requests.
 */
export function useDraft(value, commit, delayMs) {
  const [edit, setEdit] = useState(null);

  useEffect(() => {
    if (!edit) return;
    const timer = setTimeout(() => {
      commit(edit.draft);
      setEdit((newest) => (newest === edit ? null : newest));
    }, delayMs);
    return () => clearTimeout(timer);
  }, [edit]);

  return [edit ? edit.draft : value, (draft) => setEdit({ draft })];
}
