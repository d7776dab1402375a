// The list of topics, with one row for a partitioned or scalable topic. The broker searches, sorts and pages it.

import { createTopic } from "./actions.js";
import { BACKLOG, OLDEST, UNACKED } from "./backlog.js";
import { h } from "./dom.js";
import { bytes, count, duration, plural, rate } from "./format.js";
import { list } from "./session.js";
import { empty, figure, heading, href, pagedTable, silenceWarning, storedFigure, table, topicBadge, topicLink } from "./widgets.js";

export const TOPIC_NAME = {
  label: "Topic",
  key: "name",
  text: true,
  cell: (row) => [
    topicLink(row.name), " ",
    row.partitions > 0 && h("span.tag", null, plural(row.partitions, "partition")),
    row.segments > 0 && h("span.tag", null, plural(row.segments, "segment")), " ",
    topicBadge(row),
  ],
};

/** In a sum of topics, a subscription counts once for each of its idle partitions. */
export const subscriptionCount = ({ subscriptions, idleParts }) => `${idleParts > 0 && subscriptions ? "≤\xa0" : ""}${count(subscriptions)}`;

const OF_TOPIC = storedFigure("Subs", "subscriptions", count);
const SUBSCRIPTIONS = {
  ...OF_TOPIC,
  cell: (row) => (row.idleParts > 0 && !row.name.includes("://") ? subscriptionCount(row) : OF_TOPIC.cell(row)),
};

export const FIGURES = [
  figure("In/s", "msgRateIn", rate),
  figure("Out/s", "msgRateOut", rate),
  BACKLOG,
  OLDEST,
  UNACKED,
  storedFigure("Stored", "storageSize", bytes),
  figure("Producers", "producers", count),
  SUBSCRIPTIONS,
  figure("Consumers", "consumers", count),
];

const LAG = {
  label: "Replication lag",
  key: "replicationDelayMs",
  cell: (row) => (row.replicators ? duration(row.replicationDelayMs) : h("span.note", null, "–")),
};

/** The column of the lag, if any of the rows is replicated. */
export const lagColumn = (rows) => (rows.some((row) => row.replicators) ? [LAG] : []);

export const topicTable = (rows) => table([TOPIC_NAME, ...FIGURES, ...lagColumn(rows)], rows);

/** Idle topics have no figures. A search finds their names. */
export function idleNote(idle, found) {
  return h("p.note.idle", null, `Not listed: ${plural(idle, "idle topic")}. `, !found ? "The search finds them."
    : found.length ? ["Among them: ", found.map((name, index) => [index > 0 && ", ", topicLink(name)])] : "None of them matches.");
}

export function noTopics(namespace) {
  const onclick = () => createTopic(namespace);
  return empty("No topics yet. Connect a client", h("span.change", null, ", or ", h("button", { onclick }, "create one")));
}

export function topics({ tenant, search = "", sort = "name", offset = 0 }) {
  const address = (changes) => href("topics", { tenant, search, sort, ...changes });
  let idleNames;
  return {
    title: "Topics",
    async load(signal) {
      const [data, namespaces] = await Promise.all([
        list(tenant, { search: search.trim(), sort, offset }, signal),
        tenant && list(tenant, { group: "namespace", sort: "topics" }, signal),
      ]);
      if (search.trim() && data.idle) idleNames ??= (await list(tenant, { group: "idle", search: search.trim() }, signal)).names;
      return { ...data, namespace: namespaces?.rows?.[0]?.name };
    },
    draw: (data) => [
      heading("Topics",
        [search && `${count(data.matching)} of `, plural(data.totals.topics, "topic"),
          tenant && ` of tenant ${tenant}`],
        h("button.change.primary", { onclick: () => createTopic(data.namespace) }, "Create topic")),
      silenceWarning(data),
      data.idle > 0 && idleNote(data.idle, idleNames),
      (data.matching > 0 || !data.idle) && h("div.card", null,
        data.matching ? pagedTable([TOPIC_NAME, ...FIGURES, ...lagColumn([data.totals])], data, sort, address)
          : search ? empty(`No topic has “${search}” in its name.`) : noTopics(data.namespace)),
    ],
  };
}
