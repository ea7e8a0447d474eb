// Pure functions that format numbers, times and untrusted text for display.

const MINUTE = 60;
const HOUR = 3600;
const DAY = 86400;

const unit = (number, name) => `${number}\u00a0${name}`; // a non-breaking space keeps the unit on the same line

/** Seconds as "0.9 ms", "12 s", "3 min", "2.1 h"; `whole` omits fractions of a second. */
export function span(seconds, whole = false) {
  if (seconds === null || seconds === undefined) return "";
  if (whole && seconds < MINUTE) return unit(Math.floor(seconds), "s");
  if (seconds < 0.001) return unit((seconds * 1000).toFixed(2), "ms");
  if (seconds < 0.01) return unit((seconds * 1000).toFixed(1), "ms");
  if (seconds < 1) return unit(Math.round(seconds * 1000), "ms");
  if (seconds < 10) return unit(seconds.toFixed(1), "s");
  if (seconds < MINUTE) return unit(Math.floor(seconds), "s");
  if (seconds < HOUR) return unit(Math.floor(seconds / MINUTE), "min");
  if (seconds < 2 * DAY) return unit((Math.floor((seconds / HOUR) * 10) / 10).toFixed(1), "h");
  return unit(Math.floor(seconds / DAY), "days");
}

/** Bytes as "3.1 MiB". */
export function amount(bytes) {
  if (bytes === null || bytes === undefined) return "";
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let power = 0;
  while (bytes >= 1000 && power < units.length - 1) {
    bytes /= 1024;
    power += 1;
  }
  return unit(power && bytes < 9.95 ? bytes.toFixed(1) : Math.round(bytes), units[power]);
}

const grouped = new Intl.NumberFormat("en");

/** 1240 as "1,240". */
export function count(number) {
  return number === null || number === undefined ? "" : grouped.format(number);
}

/** 0.9996 as "99.9 %". A ratio is never rounded up. */
export function percent(ratio) {
  return `${(Math.floor(ratio * 1000) / 10).toFixed(1)} %`;
}

/** "1 step", "3 steps". */
export function counted(number, noun) {
  return unit(count(number), `${noun}${number === 1 ? "" : "s"}`);
}

/** "a", "a and b", "a, b and 3 more". */
export function listed(names, most = 3) {
  if (names.length > most) return `${names.slice(0, most - 1).join(", ")} and ${names.length - most + 1} more`;
  return names.length < 2 ? names.join("") : `${names.slice(0, -1).join(", ")} and ${names.at(-1)}`;
}

const clock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const dated = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

/** Unix seconds as "21:40:03", preceded by the date unless it is today. */
export function timeOfDay(at, today = new Date()) {
  const date = new Date(at * 1000);
  const text = clock.format(date);
  return date.toDateString() === today.toDateString() ? text : `${dated.format(date)}, ${text}`;
}

/** A replica's display name. A numeric ID gets a prefix, as in replica 3. */
export function replicaName(id) {
  return /^\d+$/.test(id) ? `replica ${id}` : clean(id);
}

// C0 and C1 control characters, and bidirectional text overrides.
const UNSEEN = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;

/** Remove invisible characters from untrusted text. The dashboard renders it as text, never as HTML. */
export function clean(text) {
  return text === null || text === undefined ? "" : String(text).replace(UNSEEN, "");
}
