// The subscriptions of all topics, by default the largest backlog first.

import { BACKLOG, OLDEST, UNACKED } from "./backlog.js";
import { h } from "./dom.js";
import { bytes, count, plural, rate } from "./format.js";
import { list } from "./session.js";
import { badge, empty, figure, heading, href, name, pagedTable, silenceWarning, storedFigure, topicLink } from "./widgets.js";

const COLUMNS = [
  { label: "Subscription", text: true, cell: (row) => [name(row.subscription), " ", row.state && badge(row.state)] },
  { label: "Topic", key: "name", text: true, cell: (row) => topicLink(row.name, row.subscription) },
  BACKLOG,
  OLDEST,
  storedFigure("Size", "backlogSize", bytes),
  figure("Out/s", "msgRateOut", rate),
  UNACKED,
  figure("Consumers", "consumers", count),
];

export function subscriptions({ tenant, search = "", sort = BACKLOG.key, offset = 0 }) {
  const address = (changes) => href("subscriptions", { tenant, search, sort, ...changes });
  return {
    title: "Subscriptions",
    async load(signal) {
      const data = await list(tenant, { group: "subscription", search: search.trim(), sort, offset }, signal);
      // Some of a row's partitions or segments may be among the unlisted.
      for (const row of data.rows) if (data.unlisted && (row.partitions || row.segments)) row.backlogPrecision = "atLeast";
      return data;
    },
    draw: (data) => [
      heading("Subscriptions", [search && `${count(data.matching)} of `,
        plural(data.totals.subscriptions, "subscription"), tenant && ` of tenant ${tenant}`]),
      silenceWarning(data),
      data.unlisted > 0 && h("p.warning", null, `This list lacks ${plural(data.unlisted, "subscription")} of single `,
        "topics or partitions: a broker has too many. Each topic shows all of its own."),
      data.idle > 0 && h("p.note", null, `Not listed: ${plural(data.idle, "subscription")} of idle topics or partitions.`),
      (data.matching > 0 || !data.idle) && h("div.card", null, data.matching ? pagedTable(COLUMNS, data, sort, address)
        : empty(search ? `No subscription or topic has “${search}” in its name.` : "No subscriptions yet.")),
    ],
  };
}
