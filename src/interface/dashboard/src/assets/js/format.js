// Formatting of numbers, times and names.

export const compareNames = new Intl.Collator(undefined, { numeric: true }).compare;
export const sortedByName = (items) => [...items].sort((a, b) => compareNames(a.name, b.name));
export const sum = (items, value) => items.reduce((total, item) => total + (value(item) || 0), 0);

export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const formatCount = new Intl.NumberFormat("en").format;
export const plural = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;

/** Returns an image reference without its registry, path and digest. */
export const shortImage = (image) => (image ?? "").split("@")[0].replace(/^.*\//, "");

// Rounds to three significant digits, and keeps all digits of the integer part.
const round = (value) => formatCount(value >= 100 ? Math.round(value) : Number(value.toPrecision(3)));

export const formatPercent = (percent) => `${Number(percent.toFixed(percent < 1 ? 2 : 1))}%`;
export const formatLatency = (ms) => (ms >= 1000 ? `${round(ms / 1000)} s` : `${round(Number(ms.toFixed(2)))} ms`);
export const formatCores = (millicores) => round(millicores / 1000);

export function formatBytes(bytes) {
  if (bytes >= 2 ** 40) return `${round(bytes / 2 ** 40)} TiB`;
  return bytes >= 2 ** 30 ? `${round(bytes / 2 ** 30)} GiB` : `${round(bytes / 2 ** 20)} MiB`;
}

/** Formats a duration with its two largest units, as in "2 min 30 s". */
export function formatDuration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  const pair = (large, largeUnit, small, smallUnit) =>
    `${large} ${largeUnit}` + (small ? ` ${small} ${smallUnit}` : "");
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return pair(Math.floor(seconds / 60), "min", seconds % 60, "s");
  return pair(Math.floor(seconds / 3600), "h", Math.floor(seconds / 60) % 60, "min");
}

export const formatClock = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" }).format;
export const formatMinute = new Intl.DateTimeFormat(undefined, { timeStyle: "short", hourCycle: "h23" }).format;
export const formatDay = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric" }).format;
const formatDate = new Intl.DateTimeFormat(undefined, { dateStyle: "medium" }).format;

/** Formats a time, and includes the date if it is not today. */
export const formatTime = (ms) =>
  new Date(ms).toDateString() === new Date().toDateString() ? formatClock(ms) : `${formatDate(ms)} ${formatClock(ms)}`;

/** Formats a date and a time in the time zone `zone`, and names the zone. */
export function formatZonedTime(ms, zone) {
  const options = { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" };
  // The browser may lack a zone that the agent has.
  try {
    return `${new Date(ms).toLocaleString(undefined, { ...options, timeZone: zone })} ${zone}`;
  } catch {
    return formatZonedTime(ms, "UTC");
  }
}

/** Like `formatTime`, for a time in RFC 3339 format. An empty text stays empty. */
export const formatTimestamp = (text) => text && formatTime(Date.parse(text));

/** Quotes an argument for a POSIX shell. */
export const shellQuote = (argument) =>
  /^[\w@%+=:,./-]+$/.test(argument) ? argument : "'" + argument.replaceAll("'", "'\\''") + "'";
