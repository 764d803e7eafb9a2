// The frame of the page: logging in, the navigation, and the current view.

import { Session, setParams, useLeaveWarning, useLoad, useRoute } from "../hooks.js";
import { loadAccess } from "../lib/access.js";
import { describeShortHistory, loadCluster } from "../lib/cluster.js";
import { link, parseRoute } from "../lib/route.js";
import { Store } from "../lib/store.js";
import { html, useEffect, useLayoutEffect, useMemo, useState } from "../preact.js";
import { Icon } from "../widgets/icon.js";
import { Empty, Notice, Problem } from "../widgets/notice.js";
import { Changes } from "./changes.js";
import { Clients } from "./clients.js";
import { Cluster } from "./cluster.js";
import { Keys } from "./keys.js";
import { Leases } from "./leases.js";
import { Live } from "./live.js";
import { Login } from "./login.js";
import { Usage } from "./usage.js";
import { Watchers } from "./watchers.js";
import { WriteDialog } from "./write-dialog.js";

const VIEWS = [
  { name: "live", title: "Live", Component: Live, showsHistory: true },
  { name: "changes", title: "Changes", Component: Changes, showsHistory: true },
  { name: "keys", title: "Keys", Component: Keys, showsHistory: true },
  { name: "leases", title: "Leases", Component: Leases },
  { name: "watchers", title: "Watchers", Component: Watchers, needsRoot: true },
  { name: "usage", title: "Usage", Component: Usage, needsRoot: true },
  { name: "cluster", title: "Cluster", Component: Cluster },
  { name: "clients", title: "Clients", Component: Clients, needsRoot: true },
];

export function App({ gateway, drafts, onLogOut }) {
  const [needsLogin, setNeedsLogin] = useState(false);
  useLayoutEffect(() => void (gateway.onLoginNeeded = () => setNeedsLogin(true)), []);
  useLeaveWarning(() => drafts.isUnsaved);

  if (needsLogin) return html`<${Login} gateway=${gateway} drafts=${drafts} onDone=${() => setNeedsLogin(false)} />`;
  return html`<${Console} gateway=${gateway} drafts=${drafts} onLogOut=${onLogOut} />`;
}

/** Says where to look while the server doesn't respond. */
function Silence({ gateway }) {
  const [isSilent, setIsSilent] = useState(false);
  useLayoutEffect(() => void (gateway.onSilence = setIsSilent), []);

  if (!isSilent) return null;
  return html`
    <${Notice} tone="danger">
      The server doesn't respond. If it has just started, it waits until its cluster has a leader. To see whom it can't
      reach, run <code>stentorctl status</code>, or open <code>/readyz</code> on its port for metrics.
    <//>
  `;
}

async function loadSession(gateway, drafts, signal) {
  const access = await loadAccess(gateway, signal);
  drafts.setUser(access.user);
  const settings = await (await fetch("settings.json", { signal })).json();
  return { gateway, store: new Store(gateway), access, isWritable: settings.is_writable, drafts };
}

function Console({ gateway, drafts, onLogOut }) {
  const loaded = useLoad((signal) => loadSession(gateway, drafts, signal), []);
  // The session is loaded again whenever the tab becomes visible. The views keep their state unless it has changed.
  const session = useMemo(() => loaded.data, [JSON.stringify([loaded.data?.access, loaded.data?.isWritable])]);

  const { view: name, params } = useRoute();
  const view = VIEWS.find((view) => view.name === name) ?? VIEWS[0];
  useEffect(() => void (document.title = `${view.title} · Stentor`), [view]);

  useLayoutEffect(() => {
    addEventListener("keydown", runShortcut);
    return () => removeEventListener("keydown", runShortcut);
  }, []);

  const [written, setWritten] = useState(0);
  function showSaved({ key, revision, isReplaced }) {
    setWritten(revision);
    if (parseRoute(location.hash).view !== "keys") history.pushState(null, "", link("keys"));
    setParams({ key, at: null, rev: isReplaced ? revision : null, base: null });
  }

  // A tab passes on no parameters, since a filter that was set elsewhere would hide things unnoticed.
  const tab = ({ name, title }, index) => html`
    <a href=${link(name)} aria-current=${name === view.name ? "page" : undefined}
      aria-keyshortcuts=${index + 1}>${title}</a>
  `;
  const user = session ? session.access.user : gateway.login?.user;

  return html`
    <header class="top">
      <span class="brand"><img src="icon.svg" alt="" width="22" height="22" /><span>Stentor</span></span>
      <nav aria-label="Views">${VIEWS.map(tab)}</nav>
      <span class="host muted">${location.host}</span>
      ${
        session &&
        !session.isWritable &&
        html`
        <span class="badge mode" title="Start the server with --ui-write to change keys here">read-only</span>`
      }
      ${user && !gateway.login && html`<span class="user muted" title="The user of your certificate">${user}</span>`}
      ${user && gateway.login && html`<button class="quiet" onClick=${onLogOut}>Log out<span class="user muted">${user}</span></button>`}
      <${ThemeButton} />
    </header>
    <${Silence} gateway=${gateway} />
    ${session && view.showsHistory && html`<${ShortHistory} gateway=${gateway} />`}
    <main class=${view.name}>
      ${
        session
          ? html`<${Session.Provider} value=${session}>
              <${Permitted} view=${view} params=${params} written=${written} access=${session.access} />
              <${OpenDraft} drafts=${drafts} onSaved=${showSaved} />
            <//>`
          : html`<${Problem} error=${loaded.error} />`
      }
    </main>
  `;
}

/** Warns if other members have history that this one lacks. */
function ShortHistory({ gateway }) {
  const { data } = useLoad((signal) => loadCluster(gateway, signal, { details: true }), []);
  const text = data && describeShortHistory(data.members);
  return text ? html`<${Notice} tone="warning">${text}<//>` : null;
}

/** The dialog belongs to no view, so that it stays when the browser goes back. */
function OpenDraft({ drafts, onSaved }) {
  const [, render] = useState();
  useLayoutEffect(() => void (drafts.onChange = () => render({})), []);
  return drafts.draft && html`<${WriteDialog} draft=${drafts.draft} onSaved=${onSaved} />`;
}

function Permitted({ view, params, written, access }) {
  if (access.isRoot || !view.needsRoot) return html`<${view.Component} params=${params} written=${written} />`;
  return html`<${Empty} title="This view needs the role root">It shows the keys or the calls of all users.<//>`;
}

/** Digits choose a view, and "/" goes to its search field. */
function runShortcut(event) {
  if (
    event.ctrlKey ||
    event.metaKey ||
    event.altKey ||
    event.target.closest("input:not([type=checkbox]), textarea, select, dialog")
  )
    return;

  if (event.key === "/") document.querySelector("main [aria-keyshortcuts='/']")?.focus();
  else if (/^[1-9]$/.test(event.key)) document.querySelector(`nav [aria-keyshortcuts="${event.key}"]`)?.click();
  else return;
  event.preventDefault();
}

/** Switches between the system's colour scheme and the other one. */
function ThemeButton() {
  const [theme, setTheme] = useState(() => localStorage.getItem("stentor.theme") ?? "");
  useLayoutEffect(() => void (document.documentElement.style.colorScheme = theme), [theme]);

  function toggle() {
    const other = matchMedia("(prefers-color-scheme: dark)").matches ? "light" : "dark";
    const next = theme === other ? "" : other;
    localStorage.setItem("stentor.theme", next);
    setTheme(next);
  }

  const label = "Switch between light and dark";
  return html`<button class="quiet" aria-label=${label} title=${label} onClick=${toggle}><${Icon} name="theme" /></button>`;
}
