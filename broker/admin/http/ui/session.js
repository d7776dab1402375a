// What the role may see, and the requests that differ between the whole broker and one tenant.

import { get, isSignedIn, path } from "./api.js";

/** How long the rights are trusted before a change of the view asks for them again. */
const ACCESS_MS = 30_000;
const RATES = ["msgRateIn", "msgRateOut", "msgThroughputIn", "msgThroughputOut"];

/**
 * The broker's `cluster` and `version`, the `role`, whether it is a `superUser` or `readOnly`, the `tenants` it
 * administers, the tenants that are `visible` to it, and when its credentials expire (`expiresAt`). In a cluster of
 * several brokers also the name of this `broker`.
 */
export const access = { tenants: [], visible: [] };
let loadedAt = -Infinity;

function setAccess(values) {
  for (const key of Object.keys(access)) delete access[key];
  Object.assign(access, values);
}

export async function loadAccess(signal) {
  if (performance.now() - loadedAt < ACCESS_MS) return;
  const asked = Date.now();
  const answer = await get("brokers/access", {}, signal);
  const visible = answer.readOnly ? await get("tenants", {}, signal) : answer.tenants;
  signal.throwIfAborted();
  // Only credentials that the page holds can be dropped when they expire.
  const expiresAt = isSignedIn() ? asked + (answer.expiresInMs ?? Infinity) : Infinity;
  setAccess({ ...answer, visible, seesAll: answer.superUser || answer.readOnly, expiresAt });
  loadedAt = performance.now();
}

/** Drops all that is known about the role. */
export function clearAccess() {
  setAccess({ tenants: [], visible: [] });
  forgetAccess();
}

export function forgetAccess() {
  loadedAt = -Infinity;
}

export const updates = { paused: false };
export const isWatched = () => !updates.paused && !document.hidden;

/** The tenant of an address that names none. Empty means the whole broker. */
export const defaultTenant = () => (access.seesAll ? "" : access.tenants[0] ?? "");
export const administers = (tenant) => access.seesAll || access.tenants.includes(tenant);

/** One page of a list. Rates that the broker has not measured yet are null. */
export async function getList(path, query, signal) {
  const page = await get(path, query, signal);
  if (page.lacksRates) {
    const totals = page.broker?.cluster?.brokers.map((each) => each.totals ?? {}) ?? [];
    for (const row of [page.totals, ...page.rows, ...totals]) for (const key of RATES) row[key] = null;
  }
  return page;
}

/** One page of topics, or with a `group` of tenants, namespaces or subscriptions. */
export function list(tenant, query, signal) {
  return getList(tenant ? path("tenants", tenant, "overview") : "broker-stats/overview", query, signal);
}

export function diagnose(tenant, filter, signal) {
  return get(tenant ? path("tenants", tenant, "why") : "brokers/why", filter, signal);
}
