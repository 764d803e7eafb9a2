import assert from "node:assert/strict";
import { test } from "node:test";

import { duration, hexId, moment, size } from "../../ui/lib/format.js";

test("sizes and durations use their largest unit", () => {
  assert.deepEqual([0, 1023, 1536, 2 ** 31].map(size), ["0 B", "1,023 B", "1.5 KiB", "2 GiB"]);
  assert.deepEqual([-5, 999, 59_999, 60_000, 172_800_000].map(duration), ["0 ms", "999 ms", "59 s", "1 min", "2 d"]);
});

test("the date is shown unless it is today's", () => {
  const time = new Date(2026, 11, 24, 9, 5, 0).getTime();
  assert.equal(moment(time, time + 1000), "09:05:00");
  assert.equal(moment(time, time + 86_400_000), "2026-12-24 09:05:00");
  assert.equal(moment(0, time), "unknown time");
});

test("IDs keep all 64 bits", () => {
  assert.deepEqual(["18446744073709551615", "-2"].map(hexId), ["ffffffffffffffff", "fffffffffffffffe"]);
});
