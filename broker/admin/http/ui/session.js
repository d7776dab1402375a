// What the role may see, and the requests that differ between the whole broker and one tenant.

import { get, path } from "./api.js";

/** How long the rights are trusted before a change of the view asks for them again. */
const ACCESS_MS = 30_000;

/**
 * The broker's `cluster` and `version`, the `role`, whether it is a `superUser` or `readOnly`, and the `tenants` it administers. In a
 * cluster of several brokers also the name of this `broker`.
 */
export const access = { tenants: [] };
let loadedAt = -Infinity;

export async function loadAccess(signal) {
  if (performance.now() - loadedAt < ACCESS_MS) return;
  Object.assign(access, { readOnly: false }, await get("brokers/access", {}, signal));
  access.seesAll = access.superUser || access.readOnly;
  // The style hides all buttons of the class `change`.
  document.body.classList.toggle("read-only", access.readOnly && !access.tenants.length);
  loadedAt = performance.now();
}

export function forgetAccess() {
  loadedAt = -Infinity;
}

export const updates = { paused: false };
export const isWatched = () => !updates.paused && !document.hidden;

/** The tenant of an address that names none. Empty means the whole broker. */
export const defaultTenant = () => (access.seesAll ? "" : access.tenants[0] ?? "");
export const administers = (tenant) => access.seesAll || access.tenants.includes(tenant);

/** One page of topics, or with a `group` of tenants, namespaces or subscriptions. */
export function list(tenant, query, signal) {
  return get(tenant ? path("tenants", tenant, "overview") : "broker-stats/overview", query, signal);
}

export function diagnose(tenant, filter, signal) {
  return get(tenant ? path("tenants", tenant, "why") : "brokers/why", filter, signal);
}
