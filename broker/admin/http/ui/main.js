// Chooses the view by the address, and keeps it up to date. A view is `{ title, load(signal), draw(data) }`. One that
// has `still` is loaded again only after a change, and `close()` is called when a view is left.

import { isSignedIn, signIn, signOut } from "./api.js";
import { choice, closeDialogs, confirm, field, toast } from "./dialog.js";
import { disk } from "./disk.js";
import { h, render } from "./dom.js";
import { parseTopic } from "./format.js";
import { health } from "./health.js";
import { namespace, namespaces } from "./namespaces.js";
import { overview } from "./overview.js";
import { access, clearAccess, defaultTenant, isWatched, loadAccess, updates } from "./session.js";
import { subscriptions } from "./subscriptions.js";
import { tenants } from "./tenants.js";
import { topic } from "./topic.js";
import { topics } from "./topics.js";
import { why } from "./why.js";
import { empty, href } from "./widgets.js";

/** The pause between an answer and the next request. Requests never overlap, however slow the connection is. */
const REFRESH_MS = 2000;
const TYPING_MS = 200;
/** How often the expiry of the credentials is checked. One long timer would stand still while the computer sleeps. */
const EXPIRY_MS = 500;
const THEME = "vela.theme";
const VIEWS = new Map(Object.entries({
  topics, topic, subscriptions, namespaces, namespace, tenants, disk, why,
  health: () => health("Health"),
  cluster: () => health("Cluster"),
}));
/** The label of each link, and the path of its icon. */
const LINKS = {
  "": ["Overview", "M2 2h5v7H2zM10 2h4v3h-4zM10 8h4v6h-4zM2 12h5v2H2z"],
  topics: ["Topics", "M2 4h12M2 8h12M2 12h8"],
  subscriptions: ["Subscriptions", "M8 2v8M5 7l3 3 3-3M2 10v4h12v-4"],
  namespaces: ["Namespaces", "M2 3h4l2 2h6v8H2z"],
  tenants: ["Tenants", "M8 2a2.5 2.5 0 1 0 .01 0M3 14a5 4.5 0 0 1 10 0"],
  disk: ["Disk", "M2 9l2-6h8l2 6v4H2zM2 9h12M11 11h1"],
  health: ["Health", "M1 8h3l2-5 4 10 2-5h3"],
  cluster: ["Cluster", "M6 2h4v4H6zM1 10h4v4H1zM11 10h4v4h-4zM7 6l-4 4M9 6l4 4"],
  why: ["Why", "M5 5a3 3 0 1 1 4.5 2.6C8.5 8.2 8 9 8 10.5M8 13.5v.5"],
};
/** The views of one item, and the list that each belongs to. */
const LISTS = new Map(Object.entries({ topic: "topics", namespace: "namespaces" }));
/** The views that no tenant narrows. */
const OF_BROKER = ["tenants", "disk", "health", "cluster"];

const [main, nav] = ["main", ".side nav"].map((selector) => document.querySelector(selector));
const [search, tenantMenu, pause, theme, account, problem] =
  ["search", "tenant", "pause", "theme", "account", "problem"].map((id) => document.getElementById(id));

/** The view that is shown: its `name` and `parameters`, the `view` itself, and its last `data` with their `time`. */
let current = {};
/** The tenant that the lists show; empty for all. */
let tenant = "";
let loading, refreshTimer, typingTimer;
/** The promise of the sign-in dialog, while that is open. */
let signingIn = null;

function navigate() {
  const [, name = "", query] = /^#\/(\w*)\??(.*)$/s.exec(location.hash) ?? [];
  const parameters = Object.fromEntries(new URLSearchParams(query));
  const typing = document.activeElement === search;
  // Sorting, paging and filtering keep the old content, and the focus in it, until the new one is there.
  if (name !== current.name || parameters.name !== current.parameters.name) {
    render(main, empty("Loading…"));
    if (current.view && !typing) main.focus();
    scrollTo(0, 0);
  }
  current.view?.close?.();
  current = { name, parameters };
  search.value = parameters.search ?? "";
  return refresh();
}

/** Makes the view of the address. What it shows depends on the rights of the role, so those are loaded first. */
function openView() {
  const { name, parameters } = current;
  const owner = name === "topic" ? parseTopic(parameters.name ?? "").tenant : parameters.name?.split("/")[0];
  if (!LISTS.has(name)) tenant = name === "tenants" ? "" : parameters.tenant ?? defaultTenant();
  else if (tenant || !access.seesAll) tenant = access.visible.includes(owner) ? owner : defaultTenant();
  const subject = LISTS.has(name) ? owner : !OF_BROKER.includes(name) && tenant;
  // The style hides all buttons of the class `change`.
  document.body.classList.toggle("read-only", Boolean(access.readOnly) && !access.tenants.includes(subject));
  const own = current;
  // A view may ask for this when it has been left, or before its first data are there.
  const redraw = () => own === current && own.data && draw();
  current.view = (VIEWS.get(name) ?? overview)({ ...parameters, tenant }, redraw);
  document.title = `${current.view.title} · Vela`;
  drawBar();
}

function drawBar() {
  const hasLists = access.seesAll || access.tenants.length > 0;
  const { seesAll, broker } = access;
  const isSingle = seesAll && !broker;
  const ofBroker = { tenants: seesAll, disk: isSingle, health: isSingle, cluster: seesAll && !isSingle };
  const links = Object.entries(LINKS).filter(([name]) => !name || (OF_BROKER.includes(name) ? ofBroker[name] : hasLists));
  render(nav, links.map(([name, [label, d]]) => h("a", {
    href: href(name, { tenant }),
    "data-key": label,
    "aria-current": name === (LISTS.get(current.name) ?? current.name) && "page",
  }, h("svg.icon", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d })), label)));
  const choices = [...(access.seesAll ? [""] : []), ...access.visible];
  render(tenantMenu, choices.map((value) => h("option", { value }, value || "All tenants")));
  tenantMenu.value = tenant;
  tenantMenu.hidden = (access.visible.length < 2 && !(seesAll && tenant)) || OF_BROKER.includes(current.name);
  search.hidden = !hasLists;
  search.ariaLabel = `Search ${searchedList()}`;
  search.placeholder = `${search.ariaLabel}  ( / )`;
}

const searchedList = () => (current.name === "subscriptions" ? current.name : "topics");

async function load(signal) {
  if (!current.view) {
    await loadAccess(signal);
    signal.throwIfAborted();
    openView();
  }
  return current.view.load(signal);
}

function draw() {
  render(main, current.data && current.view.draw(current.data));
}

function report(text) {
  // Screen readers announce every assignment.
  if (problem.textContent !== text) problem.textContent = text;
}

/** Takes everything off the screen that the credentials in use have brought there. */
function clearPage() {
  loading?.abort();
  if (!signingIn) closeDialogs();
  current.view?.close?.();
  current = { name: current.name, parameters: current.parameters };
  tenant = "";
  clearAccess();
  document.title = "Vela";
  toast("");
  drawBar();
  draw();
}

function endExpiredSession() {
  if (!(Date.now() >= access.expiresAt)) return;
  clearPage();
  // The dialog gives its reason only while the page is signed in.
  askForCredentials();
  signOut();
  refresh();
}

async function refresh() {
  clearTimeout(refreshTimer);
  loading?.abort();
  const { signal } = (loading = new AbortController());
  const began = performance.now();
  const { data, error } = await load(signal).then((data) => ({ data }), (error) => ({ error }));
  if (signal.aborted) return;
  if (error?.isDenied) return deny(error);
  if (!error || error.status === 404) Object.assign(current, { data, time: new Date() });
  const age = current.data ? ` Showing the state of ${current.time.toLocaleTimeString()}.` : "";
  report(error ? error.message + age : "");
  drawAccount(false);
  if (!updates.paused) {
    const wait = error ? REFRESH_MS : Math.max(REFRESH_MS, 2 * (performance.now() - began));
    refreshTimer = setTimeout(refreshIfWatched, wait);
  }
  draw();
}

async function deny(error) {
  const { role } = access;
  clearPage();
  report(error.message);
  drawAccount(true);
  askForCredentials();
  if (!role) return;
  // The credentials may still be valid, and allow other views. If they are not, the bar stays empty.
  await loadAccess((loading = new AbortController()).signal).catch(() => {});
  drawBar();
  drawAccount(true);
}

function drawAccount(isDenied) {
  // A role without signing in is the anonymous one, or that of a certificate.
  account.hidden = !isSignedIn() && !access.role && !isDenied;
  account.textContent = isSignedIn() ? "Sign out" : "Sign in";
  account.title = access.role ? `Signed in as ${access.role}` : "";
}

function refreshIfWatched() {
  const isStill = current.view?.still && current.data && !problem.textContent;
  if (isWatched() && !signingIn && !isStill) refresh();
}

async function askForCredentials() {
  if (signingIn) return;
  const own = confirm({
    title: "Sign in",
    text: [
      isSignedIn() && "Your credentials have expired, or do not allow this view. ",
      "A super user sees the whole broker, and a tenant's admin sees that tenant.",
      !isSecureContext && " This connection is not encrypted: others on the network can read what you enter.",
    ],
    fields: choice("method", "Sign in with", [
      ["token", "A token", field("Token", { name: "token", type: "password", autofocus: true })],
      ["basic", "Name and password",
        field("Name", { name: "user", autocomplete: "username" }),
        field("Password", { name: "password", type: "password", autocomplete: "current-password" })],
    ]),
    verb: "Sign in",
    run: signIn,
  });
  signingIn = own;
  const accepted = await own;
  if (signingIn === own) signingIn = null;
  if (!accepted) return;
  clearPage();
  navigate();
}

function showMatches() {
  clearTimeout(typingTimer);
  const address = href(searchedList(), { tenant, search: search.value, sort: current.parameters.sort });
  history[current.name === searchedList() ? "replaceState" : "pushState"](null, "", address);
  return navigate();
}

search.oninput = () => {
  clearTimeout(typingTimer);
  typingTimer = setTimeout(showMatches, TYPING_MS);
};

search.onkeydown = async ({ key, isComposing }) => {
  if (key !== "Enter" || isComposing) return;
  await showMatches();
  if (search.value.trim()) main.querySelector("tbody a, .idle a")?.click();
};

tenantMenu.onchange = () => {
  location.hash = href(LISTS.get(current.name) ?? current.name, { tenant: tenantMenu.value });
};

pause.onclick = () => {
  const paused = (updates.paused = !updates.paused);
  pause.textContent = paused ? "Resume" : "Pause";
  pause.classList.toggle("primary", paused);
  refreshIfWatched();
};

theme.onclick = () => {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const { dataset } = document.documentElement;
  const next = (dataset.theme || system) === "dark" ? "light" : "dark";
  // Choosing what the system has means following the system again.
  dataset.theme = next === system ? "" : next;
  localStorage.setItem(THEME, dataset.theme);
};

account.onclick = () => {
  if (!isSignedIn()) return askForCredentials();
  signOut();
  location.reload();
};

addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.closest("input, select, dialog")) return;
  event.preventDefault();
  search.focus();
  search.select();
});
addEventListener("hashchange", () => {
  clearTimeout(typingTimer);
  closeDialogs();
  // The new view may be denied before the browser reports that the dialog has closed.
  signingIn = null;
  navigate();
});
addEventListener("changed", refresh);
document.addEventListener("visibilitychange", () => {
  endExpiredSession();
  refreshIfWatched();
});
setInterval(endExpiredSession, EXPIRY_MS);
document.documentElement.dataset.theme = localStorage.getItem(THEME) ?? "";
navigate();
