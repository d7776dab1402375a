// One scalable topic: its heading, and an overview of its traffic, segments, subscriptions and clients.

import { abortButton, createSubscription, deleteSubscription, deleteTopic, reset, skip } from "./actions.js";
import { absentIf, get, topicPath } from "./api.js";
import { BACKLOG, OLDEST, UNACKED, currentBacklog, totalBacklog } from "./backlog.js";
import { h } from "./dom.js";
import { bytes, count, plural, rate, sum } from "./format.js";
import { permissions } from "./permissions.js";
import { policies } from "./policies.js";
import { schemas } from "./schemas.js";
import { activeColumns, picture, sealedColumns } from "./segments.js";
import { administers } from "./session.js";
import { CONSUMERS, PRODUCERS, consumersOf, growingLists, liveRates, snapshots, waiting } from "./traffic.js";
import {
  allClear, badge, card, empty, findings, heading, href, name, oncePerTopic, remember, rowButton, table, tabs, tiles,
} from "./widgets.js";

export function scalableTopic(topic, parameters, redraw) {
  const { full, local, namespace } = topic;
  const isAdmin = administers(topic.tenant);
  const parts = {
    Overview: () => overview(topic, isAdmin, redraw),
    Schema: () => schemas(topic, parameters),
    // The admin API has them under the ordinary name.
    Policies: isAdmin && (() => policies("topic", `persistent://${namespace}/${local}`, full)),
    Permissions: isAdmin && (() => permissions("topic", full)),
  };
  const labels = Object.keys(parts).filter((label) => parts[label]);
  const current = labels.find((label) => label.toLowerCase() === parameters.tab) ?? labels[0];
  const part = parts[current]();
  const address = (label) => href("topic", { name: full, tab: label !== labels[0] && label.toLowerCase() });
  const within = () => (isAdmin ? h("a", { href: href("namespace", { name: namespace }) }, namespace) : namespace);
  const draw = (data) => [
    heading(name(local), [h("span", null, "topic://", within(), "/", local), " · scalable"],
      h("button.change", { onclick: () => createSubscription(topic) }, "Create subscription"),
      isAdmin && h("button.change", { onclick: () => deleteTopic(topic) }, "Delete topic")),
    tabs(labels.map((label) => [label, address(label)]), current),
    part.draw(data),
  ];
  async function load(signal) {
    // The overview's own request fails for a missing topic, and needs fewer rights.
    if (current !== labels[0]) await get(topicPath(full), {}, signal).catch(absentIf(401, 403));
    return part.load(signal);
  }
  return { ...part, title: local, load, draw };
}

function overview(topic, isAdmin, redraw) {
  const { full } = topic;
  const [history, list, snapshot] = [[], growingLists(redraw), snapshots(full)];
  let previous;

  async function load(signal) {
    const [stats, why, counted] =
      await Promise.all([get(`${topicPath(full)}/stats`, {}, signal), waiting(topic, signal), snapshot()]);
    const timeMs = performance.now();
    const seconds = (timeMs - history.at(-1)?.timeMs) / 1000;
    const rows = new Map(counted?.rows.map((row) => [row.subscription, row]));
    const subscriptions = Object.entries(stats.subscriptions).map(([name, each]) => ({
      ...each,
      ...liveRates(each, previous?.subscriptions[name], seconds),
      ...currentBacklog(each.msgBacklog, rows.get(name)),
      name,
    }));
    const segments = Object.entries(stats.layout.segments).map(([id, each]) =>
      ({ ...each, ...liveRates(each.load, previous?.layout.segments[id]?.load, seconds), id: Number(id) }));
    // The counters of the whole topic fall when a segment is deleted.
    const keys = ["msgRateIn", "msgRateOut", "msgThroughputIn", "msgThroughputOut"];
    remember(history, {
      ...Object.fromEntries(keys.map((key) => [key, segments.some((each) => each[key] === null) ? null : sum(segments, key)])),
      timeMs,
      storageSize: stats.storageSize,
      ...totalBacklog(subscriptions),
    });
    previous = stats;
    return { stats, subscriptions, segments, why };
  }

  function draw({ stats, subscriptions, segments, why }) {
    const waits = why ? oncePerTopic(why.findings) : [];
    const { policy } = stats.autoScale;
    const active = segments.filter(({ state }) => state === "ACTIVE").sort((a, b) => a.hashRange.start - b.hashRange.start);
    const sealed = segments.filter(({ state }) => state !== "ACTIVE");
    const consumers = consumersOf(subscriptions);
    const scaling = policy.enabled ? `Scales from ${count(policy.minSegments)} to ${plural(policy.maxSegments, "segment")}`
      : "Scaled only by hand";
    return [
      tiles(history, `${bytes(stats.backlogSize)} in backlog`),
      card("Key ranges", h("span.note", null, `Bars show what is published · ${scaling}`), picture(active, sealed, policy)),
      why && list("What is waiting", waits, (rows) => findings(rows, { within: full, action: abortButton }),
        why.refusal ? empty(`No diagnosis: ${why.refusal}`) : allClear()),
      list("Active segments", active, (rows) => table(activeColumns(topic, active, policy, isAdmin), rows)),
      sealed.length > 0 &&
        list("Sealed segments", sealed, (rows) => table(sealedColumns(stats.layout.segments, subscriptions), rows)),
      list("Subscriptions", subscriptions, (rows) => table(subscriptionColumns(topic, waits), rows), empty("No subscriptions.")),
      list("Consumers", consumers, (rows) => table([...CONSUMERS, SEGMENTS], rows), empty("No consumer is connected.")),
      list("Producers", stats.producers, (rows) => table(PRODUCERS, rows), empty("No producer is connected.")),
    ];
  }

  return { load, draw };
}

const SEGMENTS = { label: "Segments", text: true, cell: (row) => row.segmentIds.join(", ") };

function subscriptionColumns(topic, waits) {
  const state = (row) => {
    const worst = waits.find((finding) => finding.subscription === row.name);
    return worst && badge(worst.state);
  };
  const actions = (row) => h("div.buttons", null, row.durable &&
    Object.entries({ Skip: skip, Reset: reset, Delete: deleteSubscription })
      .map(([verb, action]) => rowButton(verb, row.name, () => action(topic, row))));
  const kind = (row) => (!row.durable ? "Reader" : row.type === "QUEUE" ? "Queue" : "Stream");
  return [
    { label: "Subscription", text: true, cell: (row) => [name(row.name), " ", state(row)] },
    { label: "Type", cell: kind },
    { label: "Out/s", cell: (row) => rate(row.msgRateOut) },
    BACKLOG,
    OLDEST,
    UNACKED,
    { label: "Consumers", cell: (row) => count(row.consumers.length) },
    { label: "Actions", cell: actions },
  ];
}
