// The view "Leases": locks and elections with their queues, and the leases with their keys.

import { setParams, useLoad, useSession } from "../hooks.js";
import { count, duration, hexId, plural } from "../lib/format.js";
import { link } from "../lib/route.js";
import { preview } from "../lib/values.js";
import { html, useState } from "../preact.js";
import { Spans } from "../widgets/code.js";
import { Bar, PrefixInput } from "../widgets/controls.js";
import { Key } from "../widgets/key.js";
import { Empty, Problem } from "../widgets/notice.js";

const POLL_MS = 2000;
const LEASES_PER_PAGE = 100;
const QUEUES_PER_PAGE = 12;
/** A lease stands out below this part of its time, since clients usually renew it after a third. */
const NEARLY_EXPIRED = 0.25;

export function Leases({ params: { prefix = "", id } }) {
  const chosen = /^[0-9a-f]{1,16}$/i.test(id) ? String(BigInt.asIntN(64, BigInt(`0x${id}`))) : null;
  return html`<${Queues} /><${LeaseList} prefix=${prefix} chosen=${chosen} />`;
}

/** Polls one page of `load(start, signal)`, whose result has `next` unless it is the last. Also returns buttons to turn it. */
function usePages(load, inputs) {
  const list = JSON.stringify(inputs);
  const [turned, setTurned] = useState({});
  const starts = turned.list === list ? turned.starts : [];
  const { data, error } = useLoad(
    (signal) => load(starts.at(-1), signal),
    [list, starts.at(-1)],
    () => POLL_MS,
  );

  const turn = (starts) => () => setTurned({ list, starts });
  const buttons =
    (starts.length > 0 || data?.next) &&
    html`
      <button disabled=${starts.length === 0} onClick=${turn(starts.slice(0, -1))}>Previous</button>
      <button disabled=${!data?.next || data.next === starts.at(-1)} onClick=${turn([...starts, data?.next])}>Next</button>`;
  return { data, error, buttons };
}

function Queues() {
  const { gateway } = useSession();
  async function load(start_name, signal) {
    const response = await gateway.call("introspection/queues", { start_name, limit: QUEUES_PER_PAGE }, signal);
    return { queues: [], ...response, next: response.next_name };
  }
  const { data, error, buttons } = usePages(load, []);

  const none = buttons ? "None on this page" : data?.restricted ? "None that you may read is held" : "None is held";
  return html`
    <section class="card" aria-label="Locks and elections">
      <div class="toolbar">
        <h1>Locks and elections</h1>
        <span class="muted grow">${data?.queues.length === 0 ? none : data?.restricted && "Only those that you may read"}</span>
        ${buttons}
      </div>
      <${Problem} error=${error} />
      <div class="queues">${data?.queues.map((queue) => html`<${Queue} key=${queue.name} ...${queue} />`)}</div>
    </section>
  `;
}

function Queue({ name, length, first = [] }) {
  const toItem = ({ key, value, lease }, index) => html`
    <li key=${key}>
      <span class="badge ${index === 0 ? "good" : ""}">${index === 0 ? "holder" : (["2nd", "3rd"][index - 1] ?? `${index + 1}th`)}</span>
      <span class="preview">${value ? html`<${Spans} spans=${preview(atob(value))} />` : html`<span class="muted">no value</span>`}</span>
      <a class="key" title="Its lease" href=${link("leases", { id: hexId(lease) })}>${hexId(lease)}</a>
    </li>
  `;

  return html`
    <article class="queue">
      <h2><a href=${link("keys", { prefix: atob(name) })}><${Key} bytes=${atob(name)} /></a><span class="muted">${count(length - 1)} waiting</span></h2>
      <ol>${first.map(toItem)}</ol>
      ${length > first.length && html`<p class="muted">and ${count(length - first.length)} more</p>`}
    </article>
  `;
}

/** With `chosen`, which is an ID in decimal, shows only that lease. */
function LeaseList({ prefix, chosen }) {
  const { gateway } = useSession();
  async function load(start_id, signal) {
    const request = chosen
      ? { start_id: chosen, limit: 1 }
      : { start_id, limit: LEASES_PER_PAGE, key_prefix: btoa(prefix) };
    const { leases = [], total = 0, next_id, restricted } = await gateway.call("introspection/leases", request, signal);
    if (chosen) return { leases: leases.filter(({ id }) => id === chosen), restricted };
    return { leases, total: Number(total), next: next_id, restricted };
  }

  const { data, error, buttons } = usePages(load, [prefix, chosen]);
  const part = data?.leases.length < data?.total ? `${count(data.leases.length)} of ` : "";
  let none = "No leases";
  if (chosen) none = "This lease has expired or was revoked";
  else if (buttons) none = "None on this page";
  else if (prefix) none = "No lease has a key with this prefix";

  return html`
    <section class="card list" aria-label="Leases">
      <div class="toolbar">
        <h1>${data?.total === undefined ? "Leases" : part + plural(data.total, "lease")}</h1>
        <span class="muted grow">${data?.restricted && "Only those whose keys you may read"}</span>
        ${chosen ? html`<button onClick=${() => setParams({ id: null })}>Show all leases</button>` : html`<${PrefixInput} prefix=${prefix} label="Filter by prefix" />`}
        ${buttons}
      </div>
      <${Problem} error=${error} />
      <div class="scroll" tabindex="0" role="group" aria-label="Table of leases">
        <table class="stacked">
          <thead><tr><th>Keys</th><th>Lease</th><th>Remaining</th><th class="number">Granted</th></tr></thead>
          <tbody>${data?.leases.map((lease) => html`<${Lease} key=${lease.id} ...${lease} />`)}</tbody>
        </table>
        ${data?.leases.length === 0 && html`<${Empty} title=${none}>${data.restricted && "Leases with a key that you may not read are left out."}<//>`}
      </div>
    </section>
  `;
}

function Lease({ id, ttl_seconds = 0, remaining_ms = 0, key_count = 0, keys = [] }) {
  const [grantedMs, remainingMs] = [ttl_seconds * 1000, Number(remaining_ms)];
  const fraction = Math.max(remainingMs, 0) / grantedMs;
  const remaining = remainingMs < 0 ? "unknown" : remainingMs === 0 ? "expired" : duration(remainingMs);

  return html`
    <tr>
      <td class="wide lease-keys">
        ${keys.map(atob).map((key) => html`<a href=${link("keys", { key })}><${Key} bytes=${key} /></a>`)}
        ${key_count > keys.length && html`<span class="muted">and ${count(key_count - keys.length)} more</span>`}
        ${keys.length === 0 && html`<span class="muted">no keys</span>`}
      </td>
      <td class="key muted">${hexId(id)}</td>
      <td class="share" title=${remainingMs < 0 ? "The leader hasn't responded" : undefined}>
        <${Bar} fraction=${fraction} tone=${fraction < NEARLY_EXPIRED ? "warning" : "good"} />${remaining}
      </td>
      <td class="number muted" data-label="of">${duration(grantedMs)}</td>
    </tr>
  `;
}
