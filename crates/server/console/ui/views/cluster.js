// The view "Cluster": the members, and the users and roles.

import { useLoad, useSession } from "../hooks.js";
import { describeLag } from "../lib/cluster.js";
import { count, hexId, size } from "../lib/format.js";
import { describe, fromWire } from "../lib/ranges.js";
import { html, useState } from "../preact.js";
import { Avatar, Bar } from "../widgets/controls.js";
import { Empty, Notice, Problem } from "../widgets/notice.js";
import { Alarms, MemberName, NEARLY_FULL, useMembers } from "./overview.js";

const POLL_MS = 3000;
/** Each user and each role needs a call. */
const ACCOUNTS_PER_STEP = 50;
const RIGHTS = { READ: "read", WRITE: "write", READWRITE: "read, write" };

export function Cluster() {
  return html`<${Members} /><${Accounts} />`;
}

function Members() {
  const { data, error } = useMembers({ details: true }, POLL_MS);
  const faulty = data?.members.filter(({ details }) => details?.write_error);

  return html`
    <${Problem} error=${error} />
    <${Alarms} cluster=${data} />
    ${faulty?.map(({ name, details }) => html`<${Notice} tone="danger">${name} can't write: ${details.write_error}<//>`)}
    ${data?.members.length === 0 && html`<${Notice}>A relay can't show the members of etcd.<//>`}
    <section class="card ${error ? "stale" : ""}" aria-label="Members">
      <div class="toolbar"><h1>${data?.isRelay ? "Members of the source" : "Members"}</h1></div>
      <div class="scroll" tabindex="0" role="group" aria-label="Table of members">
        <table class="stacked">
          <thead><tr>${["Member", "Role", "Log", "Version", "Quota", "Disk", "Address"].map((title) => html`<th>${title}</th>`)}</tr></thead>
          <tbody>${data?.members.map((member) => html`<${Member} key=${member.id} member=${member} />`)}</tbody>
        </table>
      </div>
    </section>
  `;
}

function Member({ member }) {
  const { id, isLeader, isLearner, isReachable, urls, details } = member;
  const { version = "–", used_bytes = 0, quota_bytes = 0, disk_bytes = 0, disk_free_bytes = 0 } = details ?? {};

  const gauge = (used, all, text) =>
    html`${text}<${Bar} fraction=${used / all} tone=${used / all >= NEARLY_FULL ? "warning" : ""} />`;
  const used = size(Number(used_bytes));
  const quota =
    quota_bytes > 0 ? gauge(used_bytes, quota_bytes, `${used} of ${size(Number(quota_bytes))}`) : `${used}, no limit`;
  const role = isLeader ? "leader" : isLearner ? "learner" : isReachable ? "follower" : "member";

  return html`
    <tr class=${isReachable ? "" : "slow"}>
      <td class="wide" title="ID ${hexId(id)}"><${MemberName} ...${member} /></td>
      <td><span class="badge ${isLeader ? "accent" : ""}">${role}</span></td>
      <td class="lag">${describeLag(member)}</td>
      <td data-label="Version">${version}</td>
      <td class="gauge" data-label="Quota">${details ? quota : "–"}</td>
      <td class="gauge" data-label="Disk">${disk_bytes > 0 ? gauge(disk_bytes - disk_free_bytes, disk_bytes, `${size(Number(disk_free_bytes))} free`) : "–"}</td>
      <td class="client key muted" title=${urls.join(" ")}>${urls.join(" ")}</td>
    </tr>
  `;
}

/** Only an administrator may list accounts. Other users get their own. */
async function loadAccounts(gateway, { isRoot, user }, limit, signal) {
  const call = (path, request = {}) => gateway.call(`auth/${path}`, request, signal);
  // An account may be deleted between the calls.
  const get = (path, name, request) =>
    call(path, request).then(
      (response) => ({ name, ...response }),
      (error) => (/not found/.test(error.message) ? { name } : Promise.reject(error)),
    );

  const { enabled = false } = await call("status");
  const userNames = isRoot ? ((await call("user/list")).users ?? []) : [user];
  const users = await Promise.all(userNames.slice(0, limit).map((name) => get("user/get", name, { name })));

  const roleNames = (isRoot ? await call("role/list") : users[0]).roles ?? [];
  const roles = await Promise.all(roleNames.slice(0, limit).map((role) => get("role/get", role, { role })));
  return { enabled, users, roles, userCount: userNames.length, roleCount: roleNames.length };
}

function Accounts() {
  const { gateway, access } = useSession();
  const [limit, setLimit] = useState(ACCOUNTS_PER_STEP);
  const { data, error } = useLoad((signal) => loadAccounts(gateway, access, limit, signal), [limit]);
  if (!data) return html`<${Problem} error=${error} />`;

  const toUser = ({ name, roles = [] }) => html`
    <li>
      <strong><${Avatar} name=${name} />${name}</strong>
      <p>${roles.map((role) => html`<span class="badge ${role === "root" ? "warning" : "accent"}">${role}</span>`)}${roles.length === 0 && html`<span class="muted">no roles</span>`}</p>
    </li>
  `;
  const toRight = (permission) => html`
    <p><span class="badge">${RIGHTS[permission.permType ?? "READ"]}</span><span class="key">${describe(fromWire(permission))}</span></p>
  `;
  const toRole = ({ name, perm = [] }) => html`
    <li>
      <strong>${name}</strong>
      <div>${name === "root" ? "May do everything" : perm.length > 0 ? perm.map(toRight) : html`<span class="muted">no permissions</span>`}</div>
    </li>
  `;

  const card = (title, items, all) => html`
    <section class="card" aria-label=${title}>
      <div class="toolbar"><h1>${title}</h1>${access.isRoot && html`<span class="muted">${count(all)}</span>`}</div>
      <ul>${items}</ul>
      ${all === 0 && html`<${Empty} title="None" />`}
      ${all > limit && html`<button class="more" onClick=${() => setLimit(limit * 2)}>Show more (${count(all - limit)} left)</button>`}
    </section>
  `;

  return html`
    ${!data.enabled && html`<${Notice}>Authentication is off: every client may do everything, and users and roles have no effect.<//>`}
    <div class="accounts">
      ${card(access.isRoot ? "Users" : "Your user", data.users.map(toUser), data.userCount)}
      ${card(access.isRoot ? "Roles" : "Your roles", data.roles.map(toRole), data.roleCount)}
    </div>
  `;
}
