// Moments in history, written as for stentorctl.

import { dateTime } from "./format.js";

const UNITS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const TIME = /^(?:(\d{4}-\d\d-\d\d)[T ])?(\d\d?:\d\d)(:\d\d(?:\.\d+)?)?(Z|[+-]\d\d:\d\d)?$/;

/** Returns `{ revision }`, `{ unix_ms }`, `{ ago_ms }`, or `{}` for now. Throws if the text is no moment. */
export function parseMoment(input, nowMs = Date.now()) {
  const text = input.trim();
  if (text === "now") return {};
  if (/^[1-9]\d*$/.test(text) && Number.isSafeInteger(Number(text))) return { revision: Number(text) };

  if (/^(\d{1,7}(ms|[smhd]))+$/.test(text)) {
    const parts = [...text.matchAll(/(\d+)(\D+)/g)];
    return { ago_ms: parts.reduce((sum, [, number, unit]) => sum + number * UNITS[unit], 0) };
  }

  const [, date, time, seconds = ":00", zone = ""] = TIME.exec(text) ?? [];
  const today = new Date(nowMs - new Date(nowMs).getTimezoneOffset() * 60_000).toISOString().slice(0, 10);
  const unixMs = time && Date.parse(`${date ?? today}T${time.padStart(5, "0")}${seconds}${zone}`);
  if (unixMs > 0) return { unix_ms: unixMs };

  throw new Error(`"${text}" is not a moment. Write it like 10m, 09:30, 2026-12-24 09:30, a revision, or now`);
}

/** Throws if a time is after the server's `nowMs`. The server would take it for now, but it likely means an earlier day. */
export function refuseFuture(unixMs, nowMs) {
  if (unixMs > nowMs) {
    throw new Error(`${dateTime(unixMs)} is in the future: by the server's clock, it is ${dateTime(nowMs)}`);
  }
}
