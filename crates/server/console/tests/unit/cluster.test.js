import assert from "node:assert/strict";
import { test } from "node:test";

import {
  addPoint,
  describeAlarm,
  describeShortHistory,
  loadCluster,
  loadMembers,
  rates,
} from "../../ui/lib/cluster.js";
import { CallError, Code } from "../../ui/lib/gateway.js";

test("the rate is filled from history, as far as that goes back", async () => {
  const store = {
    async resolve({ ago_ms }) {
      if (ago_ms > 10_000) throw new Error("out of range");
      return { at: { revision: 500 - ago_ms / 100 } };
    },
  };
  const first = await addPoint(store, [], { unixMs: 100_000, revision: 500 });
  const second = await addPoint(store, first, { unixMs: 102_000, revision: 506 });
  assert.deepEqual(
    rates(second).map(({ perSecond }) => perSecond),
    [10, 10, 3],
  );
});

test("alarms name their member", () => {
  assert.match(describeAlarm("memberID:7 alarm:NOSPACE", [{ id: "7", name: "a" }]), /^NOSPACE on a: /);
  assert.equal(describeAlarm("etcdserver: no leader", []), "no leader");
});

test("a relay of etcd lists no members", async () => {
  const call = () => Promise.reject(new CallError(Code.UNIMPLEMENTED, "unknown service"));
  assert.deepEqual(await loadMembers({ call }), []);
});

test("a member that lacks history names the one with the most", async () => {
  const members = [
    { id: "1", name: "a", lacks_history: true, details: { history_start_revision: "100" } },
    { id: "2", name: "down" },
    { id: "3", name: "e", details: { history_start_revision: "20" } },
  ];
  async function noticeAt(member_id) {
    const cluster = await loadCluster({ call: async () => ({ header: { member_id }, members }) });
    return describeShortHistory(cluster.members);
  }

  assert.match(await noticeAt("1"), /revision 100\..* console of e, whose history starts at revision 20/);
  assert.equal(await noticeAt("3"), null);
});
