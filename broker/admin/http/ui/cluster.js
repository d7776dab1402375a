// The cluster: its brokers, the shards that each owns, and those that are moving or have no owner.

import { change, strong } from "./actions.js";
import { BACKLOG } from "./backlog.js";
import { confirm, menu } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, count, duration, plural, rate } from "./format.js";
import { access } from "./session.js";
import { badge, card, empty, meter, name, table } from "./widgets.js";

function brokerName(row) {
  const tags = [row.leader && "leader", row.leaving && "stopping", row.name === access.broker && "serves this page"];
  return [name(row.name), h("p", null,
    (row.suspect || !row.totals) && badge("slowed", "not answering"),
    tags.filter(Boolean).map((text) => [" ", h("span.tag", null, text)]))];
}

export function brokersCard(brokers, nowMs, aside) {
  // A broker that has given no report has no figures.
  const of = (part, label, cell) => ({ label, cell: (row) => (row[part] ? cell(row[part], row) : "–") });
  const gauge = (text, used, limit, title) => h("div.gauge", { title }, text, meter([["inbound", used]], limit || used));
  return card("Brokers", aside, table([
    { label: "Broker", text: true, cell: brokerName },
    of("vitals", "Version", ({ version, commit }) => [version, h("p.note", null, commit.slice(0, 8))]),
    of("vitals", "Up", ({ startedMs }) => duration(Math.max(0, nowMs - startedMs))),
    of("vitals", "CPU", ({ cpuPercent: used, cpuLimit: limit }) =>
      gauge(`${count((100 * used) / (limit || 100))} %`, used, limit, `of ${plural(limit / 100, "CPU")}`)),
    of("vitals", "Memory", ({ memory, memoryLimit }) => gauge(bytes(memory), memory, memoryLimit, `of ${bytes(memoryLimit)}`)),
    access.broker && { label: "Shards", cell: (row) => count(row.shards) },
    of("totals", "Topics", ({ topics }) => count(topics)),
    of("totals", "Connections", (_, row) => count(row.connections)),
    of("totals", "In/s", ({ msgRateIn }) => rate(msgRateIn)),
    of("totals", "Out/s", ({ msgRateOut }) => rate(msgRateOut)),
    of("totals", "Backlog", BACKLOG.cell),
    of("totals", "Stored", ({ storageSize }) => bytes(storageSize)),
  ].filter(Boolean), brokers));
}

export const shardCards = (cluster) => [shardsCard(cluster), movesCard(cluster)];

function shardsCard({ brokers, shards }) {
  const button = (row) => h(row.movingTo ? "button.slowed" : "button", {
    onclick: () => moveShard(row, brokers),
    disabled: brokers.length < 2 || access.readOnly,
    title: `Writes ${bytes(row.bytesPerSecond)}/s`,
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
