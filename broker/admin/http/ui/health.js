// The health of the brokers, of etcd, of the bucket and of the journals' store. A single broker is shown like a cluster of one.

import { brokersCard, shardCards } from "./cluster.js";
import { diskWarnings } from "./disk.js";
import { h } from "./dom.js";
import { eventsCard, lossWarnings } from "./events.js";
import { bytes, count, duration, plural, rate, sentence, sum } from "./format.js";
import { list } from "./session.js";
import { formatCard } from "./upgrade.js";
import { badge, card, empty, facts, findings, heading, name, silenceWarning } from "./widgets.js";

const OF_BUCKET = /^(backup|bucket|journal|objects|sweep|upload)-/;

export function health(title) {
  /** The last two readings of each broker, for rates. */
  let readings = new Map();
  return {
    title,
    async load(signal) {
      const { broker, totals, timeMs, storageFormat, silentBrokers } = await list("", {}, signal);
      const { vitals, cores, disk: { backupLagMs } } = broker;
      const brokers = broker.cluster?.brokers ??
        [{ name: location.host, vitals, totals, backupLagMs, connections: sum(cores, "connections") }];
      readings = new Map(brokers.filter((row) => row.vitals?.bucket).map(({ id, vitals }) => {
        const known = readings.get(id) ?? [];
        return [id, known[0]?.timeMs === timeMs ? known : [{ ...vitals.bucket, timeMs }, known[0]]];
      }));
      return { ...broker, brokers, timeMs, storageFormat, silentBrokers };
    },
    draw(data) {
      const { cluster, brokers, why, timeMs } = data;
      const problems = why.findings.filter(({ topic, address }) => !topic && !address);
      return [
        heading(title,
          cluster ? `${plural(brokers.length, "broker")} · ${plural(cluster.shards.length, "shard")}` : "A single broker"),
        cluster ? lossWarnings(data, timeMs) : diskWarnings(data.disk),
        silenceWarning(data),
        problems.length > 0 && card("What is waiting", null, findings(problems)),
        brokersCard(brokers, timeMs),
        h("div.halves", null, cluster && etcdCard(brokers), bucketCard(brokers, [...readings.values()], problems)),
        journalCards(brokers),
        data.storageFormat && formatCard(data.storageFormat),
        eventsCard(data.events, timeMs),
        cluster && shardCards(cluster),
      ];
    },
  };
}

/** The brokers that report on their use of etcd and the bucket. */
const nodesOf = (brokers) => brokers.flatMap(({ name, vitals }) => (vitals?.node ? { ...vitals.node, name } : []));

function reach(nodes, brokers, key) {
  const silent = brokers.length - nodes.length;
  return [`${nodes.filter((node) => !node[key]).length} of ${plural(brokers.length, "broker")}`,
    silent > 0 && h("span.note", null, ` · no figures from ${silent}`)];
}

function etcdCard(brokers) {
  const nodes = nodesOf(brokers);
  const failing = nodes.filter((node) => node.etcdError);
  if (!nodes.length) return card("Metadata store", badge("unknown"), empty("No broker gives a report."));
  return card("Metadata store", failing.length ? badge("stopped", "failing") : badge("ok"), h("div.body", null, facts([
    ["Works for", reach(nodes, brokers, "etcdError")],
    ["Metadata", `${plural(nodes[0].metadataKeys, "key")} · ${bytes(nodes[0].metadataBytes)}`],
    ["Leading broker", brokers.find((row) => row.leader)?.name],
    ...failing.map((node) => [name(node.name), sentence(node.etcdError)]),
  ])));
}

/** A card for each `journalUrl`. There are two while a rolling restart changes it. */
function journalCards(brokers) {
  const journals = brokers.flatMap(({ name, vitals }) => (vitals?.journal ? { ...vitals.journal, name } : []));
  return [...Map.groupBy(journals, ({ url }) => url)].map(([url, rows]) => {
    const avoiding = rows.filter((row) => !row.inUse);
    const atRisk = avoiding.length < rows.length ? " A receipt is only as safe as the primary's disk." : "";
    const { tableBytes = null, synchronousStandby = null } = rows.find((row) => row.tableBytes !== null) ?? {};
    return card("Journal store", avoiding.length ? badge("slowed", "using the bucket") : badge("ok"), h("div.body", null, facts([
      ["Address", name(url)],
      ["Used by", `${rows.length - avoiding.length} of ${plural(brokers.length, "broker")}`],
      ["Switches", count(sum(rows, "switches"))],
      ["Table", tableBytes !== null && bytes(tableBytes)],
      ["Synchronous standby", synchronousStandby !== null &&
        (synchronousStandby ? "yes" : [badge("slowed", "none"), atRisk])],
      ...avoiding.map((row) => [name(row.name), sentence(row.cause)]),
    ])));
  });
}

function bucketCard(brokers, readings, problems) {
  if (!readings.length) {
    return card("Bucket", badge("off"),
      empty("Messages are only on this broker's disk. ", h("code", null, "--storage-url"), " keeps a backup."));
  }
  const [nodes, now] = [nodesOf(brokers), readings.map(([now]) => now)];
  const pairs = readings.filter(([, before]) => before);
  const perSecond = (key, format) => (pairs.length ? `${format(pairs.reduce((total, [now, before]) =>
    total + (1000 * Math.max(0, now[key] - before[key])) / (now.timeMs - before.timeMs), 0))}/s` : "–");
  const fails = nodes.some((node) => node.bucketError) || now.some((each) => each.error);
  const state = problems.find(({ reason }) => OF_BUCKET.test(reason))?.state ?? (fails ? "stopped" : "ok");
  const lag = brokers.map((row) => row.backupLagMs).find(Number.isFinite);
  return card("Bucket", badge(state, state === "stopped" ? "failing" : state), h("div.body", null, facts([
    ["Address", now[0].url],
    ["Works for", nodes.length > 0 && reach(nodes, brokers, "bucketError")],
    ["Requests", `${perSecond("requests", rate)} · ${perSecond("failed", rate)} failing`],
    ["Traffic", `${perSecond("uploaded", bytes)} up · ${perSecond("downloaded", bytes)} down`],
    ["Oldest open write", nodes.length > 0 && `${count(Math.max(...nodes.map((node) => node.journalWaitMs)))} ms`],
    ["Journal in memory", nodes.length > 0 && `${bytes(sum(nodes, "heldBytes"))} of ${bytes(sum(nodes, "heldBytesLimit"))}`],
    ["Backup lag", lag >= 0 && duration(lag)],
  ])));
}
