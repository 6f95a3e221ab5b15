// Numbers and times as text.

const WHOLE = new Intl.NumberFormat("en");
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export function number(value) {
  return WHOLE.format(value);
}

/** Returns at most three digits, as in "12.3K". */
export function compact(value) {
  return COMPACT.format(value);
}

/** Returns a phrase such as "1 record" or "1,200 records". */
export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** Formats records per second. The rate is `undefined` until there have been two polls. */
export function rate(value) {
  if (value === undefined) {
    return "–/s";
  }
  return `${compact(value < 10 ? Math.round(value * 10) / 10 : Math.round(value))}/s`;
}

export function bytes(value) {
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);

  return `${number(Number((value / 1024 ** power).toFixed(1)))} ${units[power]}`;
}

/** Converts a timestamp of the API, which is a `Number` or a `BigInt` of nanoseconds. */
export function toSeconds(timestamp) {
  return Number(timestamp) / 1e9;
}

export function duration(seconds) {
  if (seconds < 120) {
    return `${Math.round(seconds)} s`;
  }
  if (seconds < 2 * 3600) {
    return `${Math.round(seconds / 60)} min`;
  }
  if (seconds < 2 * 86400) {
    return `${Math.round(seconds / 3600)} h`;
  }
  return `${number(Math.round(seconds / 86400))} days`;
}

/** Returns a phrase such as "in 5 s" or "3 min ago". Both times are on the broker's clock. */
export function relativeTime(timestamp, now) {
  const seconds = toSeconds(timestamp) - toSeconds(now);

  if (Math.abs(seconds) < 1) {
    return "now";
  }
  return seconds > 0 ? `in ${duration(seconds)}` : `${duration(-seconds)} ago`;
}

export function isoTime(timestamp) {
  return new Date(toSeconds(timestamp) * 1000).toISOString();
}

/** Formats a position as the library does in its messages. */
export function position({ partition, offset }) {
  return `${partition}@${offset}`;
}

export function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Turns the message of an error into a sentence. */
export function sentence(message) {
  return capitalize(message) + (message.endsWith(".") ? "" : ".");
}
