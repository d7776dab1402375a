// The overview of a topic: its traffic, what waits in it, its subscriptions, replicators, clients and partitions.

import { abortButton, deleteSubscription, reset, skip } from "./actions.js";
import { get, topicPath } from "./api.js";
import { BACKLOG, OLDEST, UNACKED, currentBacklog, entries, totalBacklog } from "./backlog.js";
import { h } from "./dom.js";
import { bytes, count, duration, parseTopic, plural, rate, sum } from "./format.js";
import { isDeadLetterTopic, replay } from "./replay.js";
import { access, administers, diagnose, getList } from "./session.js";
import { FIGURES, lagColumn } from "./topics.js";
import {
  allClear, badge, card, empty, findings, href, name, oncePerTopic, pagedTable, remember, rowButton, table, tiles,
  topicBadge,
} from "./widgets.js";

/** Rows that a list has until more are asked for. */
const ROWS = 25;
/** How long the statistics wait for the snapshot of all topics, which a silent broker delays. */
const SNAPSHOT_MS = 1500;
const COUNTERS = {
  msgRateIn: "msgInCounter",
  msgRateOut: "msgOutCounter",
  msgThroughputIn: "bytesInCounter",
  msgThroughputOut: "bytesOutCounter",
};
const REPLICATOR_COUNTERS = { msgRateIn: "msgInCount", msgRateOut: "msgOutCount" };
/** A producer's rate is that of the last whole minute, which a younger producer may not have had. */
const MINUTE_RATE_MS = 120_000;

/** The rates since an earlier reading of the counters; null without one. */
export function liveRates(now, before, seconds, counters = COUNTERS) {
  return Object.fromEntries(Object.entries(counters).map(([key, counter]) => {
    const gain = now[counter] - before?.[counter];
    return [key, gain >= 0 ? gain / seconds : null];
  }));
}

/** A function that gives the topic's part of the latest snapshot, if there is one. */
export function snapshots(topic) {
  let snapshot, pending;
  return async () => {
    // Without it, backlogs are shown as at least their entries. The other requests report what fails.
    pending ??= get(`${topicPath(topic)}/subscriptions-overview`).catch(() => null)
      .then((answer) => ([snapshot, pending] = [answer, null]));
    await Promise.race([pending, new Promise((resolve) => setTimeout(resolve, SNAPSHOT_MS))]);
    return snapshot;
  };
}

/** The diagnosis of a topic, for an admin. */
export const waiting = ({ full, tenant }, signal) => administers(tenant) &&
  diagnose(access.seesAll ? "" : tenant, { topic: full, onlyWaiting: true }, signal)
    .catch((error) => ({ refusal: error.status !== 404 && error.message, findings: [] }));

/** A function that draws a list as a card, with a button for more of its rows. */
export function growingLists(redraw) {
  const shown = new Map();
  return (title, rows, draw, none) => {
    const most = shown.get(title) ?? ROWS;
    const onclick = () => {
      shown.set(title, most * 4);
      redraw();
    };
    return card(title, rows.length > 0 && h("span.note", null, count(rows.length)),
      rows.length ? draw(rows.slice(0, most)) : none,
      rows.length > most && empty(h("button", { onclick }, "Show more")));
  };
}

export function traffic(topic, { sort = "name", offset = 0 }, redraw) {
  const { full, domain } = topic;
  const [history, list, loadSnapshot] = [[], growingLists(redraw), snapshots(full)];
  let previous;

  async function load(signal) {
    const path = topicPath(full);
    const [stats, partitions, why, snapshot] = await Promise.all([
      topic.partitions
        ? get(`${path}/partitioned-stats`, { perPartition: false, withPeers: true }, signal)
        : get(`${path}/stats`, {}, signal),
      topic.partitions > 0 && getList(`${path}/partitioned-overview`, { sort, offset }, signal),
      waiting(topic, signal),
      loadSnapshot(),
    ]);
    const timeMs = performance.now();
    const seconds = (timeMs - history.at(-1)?.timeMs) / 1000;
    const rows = new Map(snapshot?.rows.map((row) => [row.subscription, row]));
    const subscriptions = Object.entries(stats.subscriptions).map(([name, each]) => ({
      ...each,
      ...liveRates(each, previous?.subscriptions[name], seconds),
      ...currentBacklog(each.msgBacklog, rows.get(name)),
      name,
      state: rows.get(name)?.state,
    }));
    const replicators = Object.entries(stats.replication).map(([cluster, each]) =>
      ({ ...each, ...liveRates(each, previous?.replication[cluster], seconds, REPLICATOR_COUNTERS), cluster }));
    remember(history, {
      ...liveRates(stats, previous, seconds),
      timeMs,
      storageSize: stats.storageSize,
      ...totalBacklog(subscriptions),
    });
    previous = stats;
    return { stats, subscriptions, replicators, partitions, why, place: snapshot };
  }

  function draw({ stats, subscriptions, replicators, partitions, why }) {
    const waits = why ? oncePerTopic(why.findings) : [];
    const consumers = consumersOf(subscriptions);
    const columns = [...subscriptionColumns(waits), ...(domain === "persistent" ? [actionColumn(topic)] : [])];
    const address = (changes) => href("topic", { name: full, sort, ...changes });
    return [
      tiles(history, `${bytes(stats.backlogSize)} in backlog`),
      why && list("What is waiting", waits, (rows) => findings(rows, { within: full, action: abortButton }),
        why.refusal ? empty(`No diagnosis: ${why.refusal}`) : allClear()),
      list("Subscriptions", subscriptions, (rows) => table(columns, rows), empty("No subscriptions.")),
      replicators.length > 0 && list("Replication", replicators, (rows) => table(REPLICATORS, rows)),
      list("Consumers", consumers, (rows) => table(CONSUMERS, rows), empty("No consumer is connected.")),
      list("Producers", stats.publishers, (rows) => table(PRODUCERS, rows), empty("No producer is connected.")),
      partitions && card("Partitions", h("span.note", null, count(topic.partitions)),
        partitions.matching > 0 && pagedTable(partitionColumns(partitions), partitions, sort, address),
        partitions.matching < topic.partitions &&
          empty(`Not listed: ${plural(topic.partitions - partitions.matching, "partition")}, idle or not in use yet.`)),
    ];
  }

  return { load, draw };
}

function subscriptionColumns(waits) {
  // The snapshot knows whether other consumers keep a subscription moving, and the findings are more recent.
  const state = (row) => {
    const worst = waits.find((finding) => finding.subscription === row.name);
    return worst && badge(row.state ?? worst.state);
  };
  return [
    { label: "Subscription", text: true, cell: (row) => [name(row.name), " ", state(row)] },
    { label: "Type", cell: (row) => (row.type === "None" ? "–" : row.type) },
    { label: "Out/s", cell: (row) => rate(row.msgRateOut) },
    BACKLOG,
    OLDEST,
    UNACKED,
    { label: "Delayed", cell: (row) => count(row.msgDelayed) },
    { label: "Permits", cell: (row) => count(sum(row.consumers, "availablePermits")) },
    { label: "Consumers", cell: (row) => count(row.consumers.length) },
  ];
}

function actionColumn(topic) {
  const peek = ({ full }, { name }) => {
    location.hash = href("topic", { name: full, tab: "messages", subscription: name, order: "oldest" });
  };
  const forLetters = isDeadLetterTopic(topic) && { Replay: replay };
  const actions = Object.entries({ Peek: peek, ...forLetters, Skip: skip, Reset: reset, Delete: deleteSubscription });
  const cell = (row) => h("div.buttons", null,
    actions.map(([verb, action]) => rowButton(verb, row.name, () => action(topic, row))));
  return { label: "Actions", cell };
}

const PARTITION = {
  label: "Partition",
  key: "name",
  text: true,
  cell: (row) => [
    h("a", { href: href("topic", { name: row.name }) }, `Partition ${parseTopic(row.name).partition}`), " ",
    topicBadge(row),
  ],
};

const partitionColumns = ({ totals }) => [
  PARTITION,
  { label: "Shard", cell: (row) => String(row.shard) },
  ...(access.broker ? [{ label: "Broker", text: true, cell: (row) => row.broker ?? "no live broker" }] : []),
  ...FIGURES.filter(({ key }) => key !== "subscriptions"),
  ...lagColumn([totals]),
];

/** A cluster that only sends to this one has no figures of the other direction. */
const outbound = (label, cell) => ({ label, cell: (row) => ("connected" in row ? cell(row) : "–") });

const REPLICATORS = [
  {
    label: "Cluster",
    text: true,
    cell: (row) => [name(row.cluster), " ", row.connected === false && badge("stopped", "disconnected")],
  },
  { label: "In/s", cell: (row) => rate(row.msgRateIn) },
  outbound("Out/s", (row) => rate(row.msgRateOut)),
  outbound("Backlog", (row) => entries(row.replicationBacklog)),
  outbound("Lag", (row) => duration(1000 * row.replicationDelayInSeconds)),
  outbound("Expired", (row) => count(row.msgExpiredCount)),
];

const CONNECTION = [
  { label: "Address", text: true, cell: (row) => row.address?.replace(/^\//, "") },
  { label: "Client", text: true, cell: (row) => row.clientVersion },
];

export const consumersOf = (subscriptions) => subscriptions.flatMap((row) =>
  row.consumers.map((each) => ({ ...each, of: row.name, unackedEstimated: row.unackedEstimated })));

export const CONSUMERS = [
  { label: "Consumer", text: true, cell: (row) => name(row.consumerName) },
  { label: "Subscription", text: true, cell: (row) => row.of },
  ...CONNECTION,
  { label: "Delivered", cell: (row) => count(row.msgOutCounter) },
  UNACKED,
  { label: "Permits", cell: (row) => count(row.availablePermits) },
];

const isYoung = ({ connectedSince }) => Date.now() - Date.parse(connectedSince) < MINUTE_RATE_MS;

export const PRODUCERS = [
  { label: "Producer", text: true, cell: (row) => name(row.producerName) },
  ...CONNECTION,
  { label: "Access", cell: (row) => row.accessMode },
  { label: "In/s, last minute", cell: (row) => rate(row.msgRateIn || (isYoung(row) ? null : 0)) },
];
