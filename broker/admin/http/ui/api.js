// Requests to the broker. Paths are relative, so the page also works below a prefix of a reverse proxy.

import { parseTopic } from "./format.js";

const TIMEOUT_MS = 30_000;
const STORED = "vela.authorization";

let authorization = sessionStorage.getItem(STORED);

export class ApiError extends Error {
  /** `status` is 0 if no answer came. */
  constructor(status, message) {
    super(message);
    this.status = status;
  }

  get isDenied() {
    return this.status === 401 || this.status === 403;
  }
}

export const isSignedIn = () => authorization !== null;

export function signOut() {
  authorization = null;
  sessionStorage.removeItem(STORED);
}

/** Tries credentials, and keeps them if the broker accepts them: a token for this tab, a password in memory only. */
export async function signIn({ token, user, password }) {
  if (token && !/^[!-~]+$/.test(token.trim())) throw new Error("A token has no spaces or non-ASCII characters.");
  const basic = () => btoa(String.fromCharCode(...new TextEncoder().encode(`${user}:${password}`)));
  const header = token ? `Bearer ${token.trim()}` : `Basic ${basic()}`;
  await request("brokers/version", { header }).catch((error) => {
    throw error.isDenied ? new Error("The broker does not accept these credentials.") : error;
  });
  signOut();
  authorization = header;
  if (token) sessionStorage.setItem(STORED, header);
}

/** The successful response to a request below `base`. Anything else is thrown as an `ApiError`. */
export async function request(path, options = {}) {
  const { method = "GET", changes = method !== "GET", base = "admin/v2", body, header = authorization } = options;
  const headers = { Accept: "application/json" };
  if (header) {
    headers.Authorization = header;
    headers["X-Pulsar-Auth-Method-Name"] = header.startsWith("Basic ") ? "basic" : "token";
  }
  if (body !== undefined) headers["Content-Type"] = "application/json";
  const signal = AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), options.signal].filter(Boolean));
  const init = { method, headers, signal, body: JSON.stringify(body), cache: "no-store" };
  const response = await fetch(`${base}/${path}`, init).catch(() => {
    const doubt = changes ? " The change may or may not have been made." : "";
    throw new ApiError(0, `The broker does not answer.${doubt}`);
  });
  if (response.ok) return response;
  const refusal = await response.text().catch(() => "");
  throw new ApiError(response.status, reason(refusal) ?? `HTTP status ${response.status}`);
}

/** The reason in the body of a refusal, without the frame that Pulsar's API puts around some of them. */
function reason(body) {
  try {
    const { reason, message } = JSON.parse(body);
    return /\nMessage: (.*)\n\nStacktrace:/s.exec(reason)?.[1] ?? reason ?? message;
  } catch {
    return body && !body.startsWith("<") ? body : undefined;
  }
}

/** For `catch`: a response with one of these statuses means that there is nothing to show. */
export const absentIf = (...statuses) => (error) => {
  if (!statuses.includes(error.status)) throw error;
  return null;
};

export async function get(path, query, signal) {
  const response = await request(`${path}?${new URLSearchParams(query)}`, { signal });
  return response.json();
}

export function topicPath(name) {
  const { domain, namespace, local, scalable } = parseTopic(name);
  return path(scalable ? "scalable" : domain, ...namespace.split("/"), local);
}

export const namespacePath = (name) => path("namespaces", ...name.split("/"));
export const schemaPath = (topic) => topicPath(topic).replace(/^[^/]+/, "schemas");

export function path(...segments) {
  // Browsers resolve these even when they are percent-encoded, and the request would reach another resource.
  if (segments.some((segment) => ["", ".", ".."].includes(segment))) {
    throw new Error('A browser cannot address a name that is empty, "." or "..".');
  }
  return segments.map(encodeURIComponent).join("/");
}

/** Subscriptions' names are encoded twice, as Pulsar's tools do it, but those of a scalable topic once. */
export function subscriptionPath(topic, name) {
  if (parseTopic(topic).scalable) return `${topicPath(topic)}/${path("subscriptions", name)}`;
  const once = encodeURIComponent(name).replaceAll(".", "%2E");
  return `${topicPath(topic)}/subscription/${encodeURIComponent(once)}`;
}
