// The start page. A super user sees the broker, a tenant's admin the tenant, and any other role a way to its topics.

import { abortButton } from "./actions.js";
import { BACKLOG } from "./backlog.js";
import { brokersCard } from "./cluster.js";
import { field } from "./dialog.js";
import { diskCard, diskWarnings } from "./disk.js";
import { h } from "./dom.js";
import { lossWarnings } from "./events.js";
import { bytes, count, duration, plural, rate, sentence } from "./format.js";
import { namespaceTable } from "./namespaces.js";
import { access, diagnose, list } from "./session.js";
import { idleNote, noTopics, subscriptionCount, topicTable } from "./topics.js";
import {
  allClear, card, findings, heading, href, meter, oncePerTopic, remember, silenceWarning, table, tiles,
} from "./widgets.js";

const SHOWN = 5;
const HOLDERS = { inbound: "Incoming", log: "Log writes", cache: "Cache", outbound: "Outgoing", tls: "TLS" };

/** Samples by tenant. They are kept while other views are shown, so that the charts are still there afterwards. */
const histories = new Map();

export function overview({ tenant }) {
  if (!tenant && !access.seesAll) return welcome();
  if (!histories.has(tenant)) histories.set(tenant, []);
  const history = histories.get(tenant);
  const all = (view, label, sort) => h("a", { href: href(view, { tenant, sort }) }, label);
  return {
    title: tenant || "Overview",
    async load(signal) {
      const [data, why, namespaces] = await Promise.all([
        list(tenant, { sort: BACKLOG.key }, signal),
        tenant && diagnose(tenant, {}, signal),
        tenant && list(tenant, { group: "namespace", sort: "storageSize" }, signal),
      ]);
      remember(history, { ...data.totals, timeMs: data.timeMs, cores: data.broker?.cores });
      return { ...data, why: why || data.broker.why, namespaces };
    },
    draw: ({ broker, totals, rows, why, namespaces, timeMs, idle, silentBrokers }) => [
      heading(tenant ? `Tenant ${tenant}` : "Overview", summary(totals)),
      broker && [diskWarnings(broker.disk), lossWarnings(broker, timeMs)],
      silenceWarning({ silentBrokers }),
      tiles(history, `in ${plural(totals.topics, "topic")}`),
      waiting(why, tenant),
      card("Largest backlogs", all("topics", "All topics", BACKLOG.key),
        rows.length > 0 && topicTable(rows.slice(0, SHOWN)),
        idle > 0 ? idleNote(idle) : !rows.length && noTopics(namespaces?.rows?.[0]?.name)),
      namespaces && card("Namespaces", all("namespaces", "All namespaces"), namespaceTable(namespaces.rows, tenant)),
      broker?.cluster && brokersCard(broker.cluster.brokers, timeMs, h("a", { href: href("cluster") }, "Health and shards")),
      broker && [
        h("div.pair", null, h("div.stack", null, diskCard(broker.disk), memory(broker.memory)),
          h("div.stack", null, cores(history), broker.account && account(broker.account))),
        broker.heldCount > 0 && held(broker),
      ],
    ].filter(Boolean),
  };
}

/** The title of a card that, in a cluster, is only about the broker that serves the page. */
const own = (title) => (access.broker ? `${title} of ${access.broker}` : title);

function welcome() {
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = href("topic", { name: new FormData(event.target).get("name").trim() });
  };
  return {
    title: "Open a topic",
    load: async () => ({}),
    draw: () => [
      heading("Open a topic", [
        "The role ", h("strong", null, access.role), " administers no tenant, so it cannot list topics. ",
        "It can open those that it may produce to or consume from.",
      ]),
      h("form.card.filters.single", { onsubmit },
        field("Topic", { name: "name", placeholder: "tenant/namespace/topic" }), h("button.primary", null, "Open")),
    ],
  };
}

function summary(totals) {
  const subscriptions = `${subscriptionCount(totals)} subscription${totals.subscriptions === 1 ? "" : "s"}`;
  const clients = [plural(totals.producers, "producer"), subscriptions, plural(totals.consumers, "consumer")];
  const parts = [`Cluster ${access.cluster}`, `Vela ${access.version}`, ...clients];
  return parts.map((text) => text.replace(" ", "\xa0")).join(" · ");
}

function waiting(why, tenant) {
  const found = oncePerTopic(why.findings);
  if (!found.length) return card("What is waiting", null, allClear());
  const states = Map.groupBy(found, ({ state }) => state);
  const counts = [...states].map(([state, list]) => `${count(list.length)} ${state}`).join(", ");
  return card("What is waiting", h("a", { href: href("why", { tenant }) }, counts, why.omitted > 0 && " and more"),
    findings(found.slice(0, SHOWN), { action: abortButton }));
}

function memory({ budget, holders, inboundLimit, throttled }) {
  const parts = Object.entries(holders);
  const used = parts.reduce((sum, [, size]) => sum + size, 0);
  return card(own("Buffer memory"), h("span.note", null, bytes(used), budget > 0 && ` of ${bytes(budget)}`),
    h("div.body", null,
      meter(parts, Math.max(budget, used)),
      h("dl.legend", null, parts.map(([holder, size]) => [
        h("dt", null, h(`span.swatch.${holder}`), HOLDERS[holder] ?? holder),
        h("dd", null, bytes(size), holder === "inbound" && inboundLimit > 0 && ` of ${bytes(inboundLimit)}`),
      ])),
      throttled && h("p.warning", null, "Incoming messages are over their limit: no connection is being read.")));
}

function account({ limit, used, level, kinds }) {
  const parts = Object.entries(kinds).sort(([, a], [, b]) => b - a);
  return card(own("Memory by kind"), h("span.note", null, `${bytes(used)} of ${bytes(limit)}`),
    h("div.body", null,
      h("dl.legend", null, parts.map(([kind, size]) => [
        h("dt", null, kind[0].toUpperCase() + kind.slice(1).replace("_", " ")),
        h("dd", null, bytes(size)),
      ])),
      level === "full" && h("p.warning", null, "Memory is full: tenants and roles that hold much of it get no more.")));
}

function cores(history) {
  const [before, now] = [history.at(-2), history.at(-1)];
  const perSecond = (key, format) => (index) => {
    const gain = now.cores[index][key] - before?.cores[index]?.[key];
    return gain >= 0 ? format((1000 * gain) / (now.timeMs - before.timeMs)) : "–";
  };
  const load = (busyUs) => [meter([["inbound", busyUs]], 1e6), `${count(Math.min(100, busyUs / 1e4))} %`];
  return card(own("Cores"), null, table([
    { label: "Core", text: true, cell: (index) => `Core ${index}` },
    { label: "Busy", cell: perSecond("busyMicros", load) },
    { label: "In/s", cell: perSecond("msgInCounter", rate) },
    { label: "Out/s", cell: perSecond("msgOutCounter", rate) },
    { label: "Connections", cell: (index) => count(now.cores[index].connections) },
    { label: "Topics", cell: (index) => count(now.cores[index].topics) },
  ], [...now.cores.keys()]));
}

function held({ held, heldCount }) {
  return card(own("Held connections"), h("span.note", null, plural(heldCount, "connection")), table([
    { label: "Address", text: true, cell: (row) => row.address },
    { label: "Client", text: true, cell: (row) => row.clientVersion },
    { label: "Why", text: true, cell: (row) => sentence(row.cause) },
    { label: "For", cell: (row) => duration(row.durationMs) },
  ], held));
}
