// Numbers, sizes and times for people. Times are in the browser's time zone.

const integers = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const pad = (number, digits = 2) => String(number).padStart(digits, "0");

export function count(number) {
  return integers.format(number);
}

/** Returns a count with its noun, as in "1 key" and "2 keys". */
export function plural(number, noun) {
  return `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
}

/** Like `count`, with one decimal for small numbers. */
export function rate(number) {
  return number < 10 ? String(Number(number.toFixed(1))) : count(number);
}

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  for (; bytes >= 1024 && unit < units.length - 1; unit++) bytes /= 1024;
  return `${rate(bytes)} ${units[unit]}`;
}

/** Returns a duration in its largest unit, rounded down. */
export function duration(ms) {
  const units = Object.entries({ d: 86_400_000, h: 3_600_000, min: 60_000, s: 1000 });
  const [name, length] = units.find(([, length]) => ms >= length) ?? ["ms", 1];
  return `${Math.floor(Math.max(ms, 0) / length)} ${name}`;
}

/** Returns the time of day, as in "09:05:00". */
export function timeOfDay(unixMs) {
  const date = new Date(unixMs);
  return `${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
}

/** Returns the date and the time, as in "2026-12-24 09:05:00". The store uses 0 for an unknown time. */
export function dateTime(unixMs) {
  if (!unixMs) return "unknown time";
  const date = new Date(unixMs);
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())} ${timeOfDay(unixMs)}`;
}

/** Like `dateTime`, without the date if it is that of `nowMs`. */
export function moment(unixMs, nowMs = Date.now()) {
  const isToday = new Date(unixMs).toDateString() === new Date(nowMs).toDateString();
  return isToday ? timeOfDay(unixMs) : dateTime(unixMs);
}

/** Returns the time of day if that is today, and otherwise the day, as in "Dec 24". */
export function timeOrDay(unixMs, nowMs = Date.now()) {
  const text = moment(unixMs, nowMs);
  return text === timeOfDay(unixMs)
    ? text
    : new Date(unixMs).toLocaleDateString("en-US", { month: "short", day: "numeric" });
}

/** Describes a revision with its time, if that is known. */
export function stamp({ revision, unixMs }) {
  return unixMs ? `${moment(unixMs)} (revision ${revision})` : `revision ${revision}`;
}

/** Returns the ID of a member or a lease in hexadecimal, as stentorctl does. `id` is a decimal string. */
export function hexId(id) {
  return BigInt.asUintN(64, BigInt(id)).toString(16);
}

/** Shortens a text to `length` characters and an ellipsis. */
export function truncate(text, length) {
  return text.length > length ? `${text.slice(0, length).replace(/[\ud800-\udbff]$/, "")}…` : text;
}
