// The recent events of the brokers, in words.

import { h } from "./dom.js";
import { duration, plural, time } from "./format.js";
import { card, href, name } from "./widgets.js";

/** How long the overview tells of a lost broker that has not returned. */
const LOSS_MS = 3_600_000;

const condition = (fails, works) => ({ error }) => (error ? `${fails}: ${error}` : works);
const WORDS = new Map(Object.entries({
  started: () => "started",
  left: () => "stopped after handing over its shards",
  lost: () => "was lost: it ended without notice, or no longer reached the metadata store",
  gained: ({ shards }) => `took over ${plural(shards, "shard")}`,
  etcd: condition("could not use the metadata store", "reached the metadata store again"),
  bucket: condition("could not write to the bucket", "wrote to the bucket again"),
  journal: condition("switched its journal to the bucket", "switched its journal back"),
  backup: condition("could not store a restore point", "stored restore points again"),
  objects: condition("missed objects in the bucket", "no longer missed objects in the bucket"),
}));

const ago = (event, nowMs) => `${duration(Math.max(0, nowMs - event.timeMs))} ago`;

/** Events are past, so none is red. What still needs a person is a finding. */
export function eventsCard(events, nowMs) {
  return card("Recent events", null, h("ul.events", null, events.map((event) => h("li", null,
    h(event.error || event.kind === "lost" ? "span.dot.slowed" : "span.dot.note"),
    h("p", null, event.broker ? name(event.broker) : "The broker", " ", WORDS.get(event.kind)?.(event) ?? event.kind),
    h("span.note", { title: time(event.timeMs) }, ago(event, nowMs))))));
}

/** A warning for each broker whose last news is its loss. */
export function lossWarnings({ events, cluster }, nowMs) {
  const latest = [...Map.groupBy(events, ({ broker }) => broker).values()].map(([event]) => event);
  const isMissed = ({ kind, broker, timeMs }) =>
    kind === "lost" && nowMs - timeMs < LOSS_MS && !cluster.brokers.some(({ name }) => name === broker);
  return latest.filter(isMissed).map((event) => h("p.warning", null,
    "Broker ", name(event.broker), ` was lost ${ago(event, nowMs)}, and has not returned. `,
    h("a", { href: href("cluster") }, plural(cluster.brokers.length, "broker remains", "brokers remain")), "."));
}
