// Formats and parses amounts, times and states.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export function bytes(value: number | undefined): string {
  let amount = value ?? 0;
  let unit = 0;
  while (amount >= 1024 && unit < UNITS.length - 1) {
    amount /= 1024;
    unit += 1;
  }
  return `${amount >= 100 || unit === 0 ? Math.round(amount) : Number(amount.toFixed(1))} ${UNITS[unit]}`;
}

/** Formats a size for a text field, without rounding it. */
export function exactBytes(value: number): string {
  let amount = value;
  let unit = 0;
  while (amount && amount % 1024 === 0 && unit < UNITS.length - 1) {
    amount /= 1024;
    unit += 1;
  }
  return `${amount} ${UNITS[unit]}`;
}

/** "docker.io/library/python:3.12" → "python:3.12". The snapshot of a fork becomes "fork of NAME". */
export function shortImage(reference: string): string {
  const fork = /^snapshot:\/\/fork-of-(.+)-[0-9a-f]{12}$/.exec(reference);
  if (fork) return `fork of ${fork[1]}`;
  // The short form must mean the same image: "my.org/app" and "localhost/app" would name a registry.
  return reference.replace(/^docker\.io\/(library\/(?=[^/]+$)|(?!localhost\/)(?=[^./]+\/))/, "");
}

/** Escapes control characters, including bidirectional overrides. A sandbox could use them to hide text. */
export const escapeControls = (text: string): string =>
  text.replace(
    /[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2066-\u2069]/g,
    (each) => (each === "\r" ? "\\r" : `\\u${each.charCodeAt(0).toString(16).padStart(4, "0")}`),
  );

/** Quotes a text as one argument for a shell. */
export const quote = (text: string): string => (/^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", `'"'"'`)}'`);

/** Formats millicores as a number of cores. */
export function cores(millicores: number | undefined): string {
  const exact = (millicores ?? 0) / 1000;
  const shown = Number(exact.toFixed(exact < 10 ? 2 : 0));
  return `${shown} ${shown === 1 ? "core" : "cores"}`;
}

export const count = (value: number | undefined): string =>
  (value ?? 0).toLocaleString("en-US");

/** Formats a number with its noun: `plural(2, "node")` is "2 nodes". */
export const plural = (value: number | undefined, noun: string): string =>
  `${count(value)} ${noun}${(value ?? 0) === 1 ? "" : /[sx]$/.test(noun) ? "es" : "s"}`;

export function duration(seconds: number): string {
  const total = Math.max(0, Math.round(seconds));
  if (total < 60) return `${total} s`;
  if (total < 3600) return `${Math.floor(total / 60)} min`;
  if (total < 48 * 3600) return `${Math.floor(total / 3600)} h`;
  return `${Math.floor(total / 86400)} days`;
}

export const ago = (time: string | undefined): string => {
  if (!time) return "never";
  const seconds = (Date.now() - Date.parse(time)) / 1000;
  return seconds < 2 ? "now" : `${duration(seconds)} ago`;
};

export const until = (time: string): string =>
  `in ${duration((Date.parse(time) - Date.now()) / 1000)}`;

export const dateTime = (time: string | undefined): string =>
  time ? new Date(time).toLocaleString() : "";

/** "SANDBOX_STATE_READY" → "Ready". */
export function enumLabel(name: string | undefined, prefix: string): string {
  const text = (name ?? "").replace(prefix, "").replaceAll("_", " ").toLowerCase();
  return text ? text[0].toUpperCase() + text.slice(1) : "Unknown";
}

/** "KEY=VALUE, …" → an object. Throws an Error that names the invalid entry. */
export function parsePairs(text: string, separator = /[,\n]/): Record<string, string> {
  const pairs: Record<string, string> = {};
  for (const each of text.split(separator).map((line) => line.trim())) {
    if (!each) continue;
    const at = each.indexOf("=");
    if (at < 1) throw new Error(`${each}: write KEY=VALUE`);
    pairs[each.slice(0, at).trim()] = each.slice(at + 1).trim();
  }
  return pairs;
}

/**
 * "nvidia.com/gpu=2, …" → the number of each kind; without a number, 1. Throws an Error that names the invalid entry.
 */
export function parseDevices(text: string): Record<string, number> {
  const devices: Record<string, number> = {};
  for (const each of text.split(/[\s,]+/).filter(Boolean)) {
    const found = /^([^=]+)(?:=([0-9]+))?$/.exec(each);
    if (!found) throw new Error(`${each}: write KIND=NUMBER, such as nvidia.com/gpu=2`);
    devices[found[1]] = Number(found[2] ?? 1);
  }
  return devices;
}

/** The names of priorities, as in `prismctl create --priority`. */
export const PRIORITIES: Record<string, number> = { interactive: 100, normal: 0, batch: -100 };

const POWERS: Record<string, number> = { "": 0, k: 1, m: 2, g: 3, t: 4 };

/** "2 GiB" → bytes. As in prismctl, "2 GB" uses powers of 1000. Throws an Error if the text is not a size. */
export function parseBytes(text: string): number {
  const found = /^([0-9]+(?:\.[0-9]+)?)\s*(([kmgt]?)(i?)b?)$/i.exec(text.trim());
  if (!found) throw new Error(`${text}: write a size such as 512 MiB or 2 GiB`);
  const [, number, unit, prefix, binary] = found;
  const size = Math.round(Number(number) * (binary ? 1024 : 1000) ** POWERS[prefix.toLowerCase()]);
  if (!unit && size > 0 && size < 1024 ** 2) throw new Error(`${text}: add a unit, such as 512 MiB or 2 GiB`);
  return size;
}

const SECONDS: [RegExp, number][] = [
  [/^(s|secs?|seconds?)$/, 1], [/^(m|mins?|minutes?)$/, 60], [/^(h|hrs?|hours?)$/, 3600], [/^(d|days?)$/, 86400], [/^(w|weeks?)$/, 604800],
];

/** "1.5 h", "2 hours", "1h 30m" → a duration of the API; undefined for "never" or no text. Throws an Error for other texts. */
export function parseDuration(text: string): string | undefined {
  const lower = text.trim().toLowerCase();
  if (!lower || lower === "never") return undefined;
  let total = 0;
  const rest = lower.replace(/(\d*\.?\d+)\s*([a-z]+)\s*/g, (_, number, unit) => {
    total += Number(number) * (SECONDS.find(([names]) => names.test(unit))?.[1] ?? NaN);
    return "";
  });
  if (rest || !(total > 0)) throw new Error(`${text}: write a time such as 30 min, 1.5 h or 7 days, or “never”`);
  return `${Number(total.toFixed(3))}s`;
}

/** Formats a duration of the API without rounding it: "5400s" → "90 min". */
export function exactDuration(text: string): string {
  const seconds = parseFloat(text);
  const [unit, size] = ([["d", 86400], ["h", 3600], ["min", 60]] as const).find(([, each]) => seconds % each === 0) ?? ["s", 1];
  return `${seconds / size} ${unit}`;
}

/** Begins a message with a capital letter, unless it begins with something like a path or an id. */
export const sentence = (text: string): string => text.replace(/^[a-z](?=[a-z]*,? )/, (letter) => letter.toUpperCase());
