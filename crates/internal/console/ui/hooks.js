// Connects components to the server and the URL. A component's requests end when it is removed.

import { clock } from "./lib/clock.js";
import { link, parseRoute } from "./lib/route.js";
import { createContext, useContext, useEffect, useLayoutEffect, useState } from "./preact.js";

const RETRY_MS = 2000;

/** Provides `{ gateway, store, access, isWritable }`. */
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
