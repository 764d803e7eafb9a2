import assert from "node:assert/strict";
import { test } from "node:test";

import { loadAccess } from "../../ui/lib/access.js";
import { CallError, Code } from "../../ui/lib/gateway.js";
import { prefixRange, toWire } from "../../ui/lib/ranges.js";

/** Loads the access of a browser with ada's certificate. `changes` replaces responses. */
function loadWithCertificate(changes = {}) {
  const responses = {
    "maintenance/status": { leader: "1" },
    "introspection/read-access": { caller: { name: "ada" } },
    "auth/user/get": { roles: ["app"] },
    "auth/role/get": { perm: [toWire(prefixRange("/app/"))] },
    ...changes,
  };
  async function call(path) {
    if (responses[path] instanceof Error) throw responses[path];
    return responses[path];
  }
  return loadAccess({ usesTls: true, login: null, call });
}

test("a certificate has the permissions of its user", async () => {
  const expected = { user: "ada", isRoot: false, readable: [prefixRange("/app/")], writable: [] };
  assert.deepEqual(await loadWithCertificate(), expected);
});

test("the page opens if the server can't name the user", async () => {
  for (const changes of [
    { "maintenance/status": {} },
    { "maintenance/status": { leader: "1", isLearner: true } },
    { "introspection/read-access": {} },
    { "introspection/read-access": new CallError(Code.UNIMPLEMENTED, "unknown service") },
    { "introspection/read-access": new CallError(Code.UNAVAILABLE, "no leader") },
  ]) {
    assert.equal((await loadWithCertificate(changes)).user, null);
  }
});
