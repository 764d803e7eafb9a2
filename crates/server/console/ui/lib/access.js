// What the user may do. The server enforces it; the page asks so that it offers only what will work.

import { ALL_KEYS, fromWire, merge } from "./ranges.js";

/** Returns `{ user, isRoot, readable, writable }`. The user is null if authentication is disabled. */
export async function loadAccess(gateway, signal) {
  const everything = { isRoot: true, readable: [ALL_KEYS], writable: [ALL_KEYS] };
  // Every user may call this, so it fails only if a login is needed.
  await gateway.call("maintenance/status", {}, signal);
  // A token may be left from a time when authentication was enabled.
  const isEnabled = gateway.login && (await gateway.call("auth/status", {}, signal)).enabled;
  if (!isEnabled) return { user: null, ...everything };

  const { user } = gateway.login;
  const { roles = [] } = await gateway.call("auth/user/get", { name: user }, signal);
  if (roles.includes("root")) return { user, ...everything };

  const responses = await Promise.all(roles.map((role) => gateway.call("auth/role/get", { role }, signal)));
  const permissions = responses.flatMap(({ perm = [] }) => perm);
  const except = (type) => merge(permissions.filter(({ permType = "READ" }) => permType !== type).map(fromWire));
  return { user, isRoot: false, readable: except("WRITE"), writable: except("READ") };
}
