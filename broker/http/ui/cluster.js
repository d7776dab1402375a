// The cluster: its brokers, the shards that each owns, and those that are moving or have no owner.

import { change, strong } from "./actions.js";
import { confirm, menu } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, count, duration, plural, rate } from "./format.js";
import { list } from "./session.js";
import { card, empty, findings, heading, name, table } from "./widgets.js";

const STATES = { leader: "leader", leaving: "stopping", suspect: "not answering" };
const OF_BUCKET = /^(backup|sweep|objects)-/;

export function cluster() {
  return {
    title: "Cluster",
    load: async (signal) => (await list("", {}, signal)).broker,
    draw({ cluster, why }) {
      if (!cluster) return [heading("Cluster"), card("Brokers", null, empty("This broker is part of no cluster."))];
      const problems = why.findings.filter(({ subject, reason }) => subject || OF_BUCKET.test(reason));
      return [
        heading("Cluster", `${plural(cluster.brokers.length, "broker")} · ${plural(cluster.shards.length, "shard")}`),
        problems.length > 0 && card("What is waiting", null, findings(problems)),
        brokersCard(cluster),
        shardsCard(cluster),
        movesCard(cluster),
      ];
    },
  };
}

export function brokersCard({ broker, brokers }, aside) {
  const tags = (row) => [
    ...Object.keys(STATES).filter((state) => row[state]).map((state) => STATES[state]),
    ...(row.name === broker ? ["serves this page"] : []),
  ].map((text) => [" ", h("span.tag", null, text)]);
  // A broker that has given no report has no figures.
  const total = (label, key, format) => ({ label, cell: ({ totals }) => (totals ? format(totals[key]) : "–") });
  return card("Brokers", aside, table([
    { label: "Broker", text: true, cell: (row) => [name(row.name), tags(row)] },
    { label: "Shards", cell: (row) => count(row.shards) },
    total("Topics", "topics", count),
    { label: "Connections", cell: (row) => (row.totals ? count(row.connections) : "–") },
    total("In/s", "msgRateIn", rate),
    total("Out/s", "msgRateOut", rate),
    total("Backlog", "msgBacklog", rate),
    total("Stored", "storageSize", bytes),
    // Only the leader stores restore points.
    { label: "Backup lag", cell: ({ backupLagMs }) => (Number.isFinite(backupLagMs) ? duration(backupLagMs) : "–") },
  ], brokers));
}

function shardsCard({ brokers, shards }) {
  const button = (row) => h(row.movingTo ? "button.slowed" : "button", {
    onclick: () => moveShard(row, brokers),
    disabled: brokers.length < 2,
    title: `Writes ${bytes(row.bytesPerSecond ?? 0)}/s`,
    "aria-label": `Move shard ${row.shard}`,
    "data-key": `shard ${row.shard}`,
  }, String(row.shard));
  return card("Shards", h("span.note", null, "Choose a shard to move it"), table([
    { label: "Broker", text: true, cell: (broker) => name(broker.name) },
    {
      label: "Shards",
      text: true,
      cell: (broker) => h("div.shards", null, shards.filter((row) => row.broker === broker.name).map(button)),
    },
  ], brokers));
}

function movesCard({ shards }) {
  const moves = shards.filter(({ broker, movingTo }) => !broker || movingTo);
  return card("Moves", null, moves.length ? table([
    { label: "Shard", text: true, cell: (row) => String(row.shard) },
    { label: "From", text: true, cell: (row) => (row.broker ? name(row.broker) : "no live broker") },
    { label: "To", text: true, cell: (row) => (row.movingTo ? name(row.movingTo) : "not chosen yet") },
  ], moves) : empty("Every shard has an owner, and none is moving."));
}

function moveShard({ shard, broker }, brokers) {
  const others = brokers.filter((each) => each.name !== broker && !each.leaving).map(({ name }) => [name, name]);
  return confirm({
    title: `Move shard ${shard}`,
    text: ["Its topics leave ", strong(broker), ". Their clients reconnect, and no message is lost."],
    fields: menu("To", "to", [["", "The least loaded broker"], ...others]),
    verb: "Move",
    run: ({ to }) =>
      change("POST", `brokers/shards/${shard}/broker/${encodeURIComponent(to)}`, undefined, `Moved shard ${shard}`),
  });
}
