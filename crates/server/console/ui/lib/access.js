// What the user may do. The server enforces it; the page asks so that it offers only what will work.

import { Code } from "./gateway.js";
import { ALL_KEYS, fromWire, merge } from "./ranges.js";

/** Returns the user of the login or of the browser's certificate, or null. `status` is that of the member. */
async function findUser(gateway, status, signal) {
  // A token may be left from a time when authentication was enabled.
  if (gateway.login) return (await gateway.call("auth/status", {}, signal)).enabled ? gateway.login.user : null;

  // Only a voter with a leader tells about users, but the page must open on the others too.
  if (!gateway.usesTls || !status.leader || status.isLearner) return null;

  try {
    const { caller } = await gateway.call("introspection/read-access", {}, signal);
    return caller?.name ?? null;
  } catch (error) {
    // The source of a relay may be down, or be etcd.
    if (error.isTransient || error.code === Code.UNIMPLEMENTED) return null;
    throw error;
  }
}

/** Returns `{ user, isRoot, readable, writable }`. If no user is known, it is null, and everything is offered. */
export async function loadAccess(gateway, signal) {
  const everything = { isRoot: true, readable: [ALL_KEYS], writable: [ALL_KEYS] };

  // Every user may call this, so it fails only if a login is needed.
  const status = await gateway.call("maintenance/status", {}, signal);
  const user = await findUser(gateway, status, signal);
  if (user === null) return { user, ...everything };

  const { roles = [] } = await gateway.call("auth/user/get", { name: user }, signal);
  if (roles.includes("root")) return { user, ...everything };

  const responses = await Promise.all(roles.map((role) => gateway.call("auth/role/get", { role }, signal)));
  const permissions = responses.flatMap(({ perm = [] }) => perm);
  const except = (type) => merge(permissions.filter(({ permType = "READ" }) => permType !== type).map(fromWire));
  return { user, isRoot: false, readable: except("WRITE"), writable: except("READ") };
}
