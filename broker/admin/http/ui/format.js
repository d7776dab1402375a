// Numbers, sizes and times for people.

// "negative" shows no sign for -0, or for what is rounded to it.
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0, signDisplay: "negative" });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1, signDisplay: "negative" });

/** What stands for a figure that is not known. */
export const UNKNOWN = "?";
const ifKnown = (format) => (value) => (Number.isFinite(value) ? format(value) : UNKNOWN);

export const count = ifKnown(whole.format);
export const rate = ifKnown((value) => (value > 0 && value < 0.05 ? "<\xa00.1"
  : (value >= 100 && value < 10_000 ? whole : compact).format(value)));
export const plural = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

export const sum = (list, key) => list.reduce((total, each) => total + (each[key] ?? 0), 0);

const SIZES = ["B", "KiB", "MiB", "GiB", "TiB"];

export const bytes = ifKnown((value) => {
  const power = Math.min(SIZES.length - 1, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${(value / 1024 ** power).toFixed(power ? 1 : 0)} ${SIZES[power]}`;
});

/** A size in the largest unit that it is a multiple of, for a form. */
export function exactSize(value) {
  const power = SIZES.findLastIndex((_, power) => value > 0 && value % 1024 ** power === 0);
  return power > 0 ? `${value / 1024 ** power} ${SIZES[power]}` : `${value}`;
}

/** The bytes of a size such as 512, 10M or 1.5 GiB. As in the broker's settings, all units are powers of 1,024. */
export function parseSize(text) {
  const [, number, unit = ""] = /^(-?\d+(?:\.\d+)?)\s*(?:([KMGT])(?:i?B)?|B)?$/i.exec(text.trim()) ?? [];
  const size = Math.round(number * 1024 ** ["", "K", "M", "G", "T"].indexOf(unit.toUpperCase()));
  if (!Number.isSafeInteger(size)) throw new Error(`“${text}” is not a size. Write one like 500 MiB or 10G.`);
  return size;
}

/** A figure that may lack a part. */
export const atLeast = (value, format) => (value ? `≥\xa0${format(value)}` : UNKNOWN);

export function duration(ms) {
  const units = [[86_400_000, "days"], [3_600_000, "h"], [60_000, "min"]];
  const [size, unit] = units.find(([size]) => ms >= 2 * size) ?? [1000, "s"];
  return `${Math.floor(ms / size)} ${unit}`;
}

/** The local time, as in 2026-11-30 07:41:06.884. Producers choose times, and some are beyond any calendar. */
export function time(ms) {
  const local = new Date(ms - 60_000 * new Date(ms).getTimezoneOffset());
  return Number.isNaN(local.getTime()) ? String(ms) : local.toISOString().replace("T", " ").replace("Z", "");
}

/** The names in a text, which commas or lines separate. */
export const names = (text) => text.split(/[,\n]/).map((name) => name.trim()).filter(Boolean);

export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}${text.endsWith(".") ? "" : "."}`;

/** The parts of a topic's name. Short names are completed as clients do it. */
export function parseTopic(name) {
  const match = /^(?:(persistent|non-persistent|topic):\/\/)?(?:([^/]+\/[^/]+)\/)?(.*)$/s.exec(name);
  const [, domain = "persistent", namespace = "public/default", local] = match;
  const full = `${domain}://${namespace}/${local}`;
  const [, base = full, partition] = /^(.+)-partition-(\d+)$/s.exec(full) ?? [];
  return { domain, tenant: namespace.split("/")[0], namespace, local, full, base, partition, scalable: domain === "topic" };
}
