// Numbers, sizes and times for people.

// "negative" shows no sign for -0, or for what is rounded to it.
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0, signDisplay: "negative" });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1, signDisplay: "negative" });

export const count = (value) => whole.format(value ?? 0);
export const rate = (value) => (value >= 100 && value < 10_000 ? whole : compact).format(value ?? 0);
export const plural = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

export const sum = (list, key) => list.reduce((total, each) => total + (each[key] ?? 0), 0);

export function bytes(value = 0) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${(value / 1024 ** power).toFixed(power ? 1 : 0)} ${units[power]}`;
}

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

export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}${text.endsWith(".") ? "" : "."}`;

/** The parts of a topic's name. Short names are completed as clients do it. */
export function parseTopic(name) {
  const match = /^(?:(persistent|non-persistent|topic):\/\/)?(?:([^/]+\/[^/]+)\/)?(.*)$/s.exec(name);
  const [, domain = "persistent", namespace = "public/default", local] = match;
  const full = `${domain}://${namespace}/${local}`;
  const [, base = full, partition] = /^(.+)-partition-(\d+)$/s.exec(full) ?? [];
  return { domain, tenant: namespace.split("/")[0], namespace, local, full, base, partition, scalable: domain === "topic" };
}
