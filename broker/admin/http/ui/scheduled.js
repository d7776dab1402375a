// The delayed messages of one subscription: how many fall due when, and the next ones.

import { get, subscriptionPath, topicPath } from "./api.js";
import { cancelButton } from "./cancel.js";
import { menu } from "./dialog.js";
import { h } from "./dom.js";
import { count, duration, parseTopic, sum, time } from "./format.js";
import { contentColumns } from "./messages.js";
import { messageById } from "./search.js";
import { card, empty, href, meter, table } from "./widgets.js";

/** Bytes of a value that are fetched for its row. */
const PREVIEW_BYTES = 1024;
/** The seconds from now at which each span ends. */
const SPANS = new Map([
  [60, "Within a minute"],
  [600, "In 1 to 10 minutes"],
  [3600, "In 10 to 60 minutes"],
  [21_600, "In 1 to 6 hours"],
  [86_400, "In 6 to 24 hours"],
  [604_800, "In 1 to 7 days"],
]);

export function scheduled(topic, parameters) {
  async function load(signal) {
    const names = await get(`${topicPath(topic.full)}/subscriptions`, {}, signal);
    const name = parameters.subscription ?? names[0];
    const query = { within: [...SPANS.keys()] };
    const ahead = name && await get(`${subscriptionPath(topic.full, name)}/scheduled`, query, signal);
    const fetch = (entry) => messageById(entry.topic, entry.id, { maxBytes: PREVIEW_BYTES, signal });
    return { names, name, ahead, rows: (await Promise.all(ahead?.next.map(fetch) ?? [])).filter(Boolean) };
  }

  function draw({ names, name, ahead, rows }) {
    if (!ahead) return card("Falling due", null, empty("No subscriptions."));
    const onchange = ({ target }) => {
      location.hash = href("topic", { name: topic.full, tab: "scheduled", subscription: target.value });
    };
    const all = href("topic", { name: topic.full, tab: "messages", subscription: name, scheduled: "on", order: "oldest" });
    return [
      h("div.card.filters.single", { onchange, "data-key": name },
        menu("Subscription", "subscription", names.map((each) => [each, each]), name),
        h("button", { onclick: () => dispatchEvent(new Event("changed")) }, "Count again")),
      spansCard(ahead),
      rows.length > 0 && card("Next", h("a", { href: all }, "List and search all"),
        h("div.messages", null, table(nextColumns(topic, name, ahead.now), rows))),
    ];
  }

  // Counting a large backlog reads from the disk or the bucket, so it is not repeated unasked.
  return { still: true, load, draw };
}

function spansCard({ now, exact, due }) {
  const total = sum(due, "entries");
  const figure = (entries) => `${exact ? "" : "≈\xa0"}${count(entries)}`;
  const columns = [
    { label: "Due", text: true, cell: (row) => SPANS.get(row.withinSeconds) ?? "Later" },
    { label: "Entries", cell: ({ entries }) => h(entries ? "span" : "span.note", null, figure(entries)) },
    { label: "Share", text: true, cell: ({ entries }) => meter([["inbound", entries]], total) },
  ];
  return card("Falling due", h("span.note", null, `${figure(total)} in all, counted at ${time(now).slice(11, 19)}`),
    total || !exact ? h("div.spans", null, table(columns, due)) : empty("No message waits for its time."),
    h("p.foot.note", null, "Only Shared and Key_Shared subscriptions wait. ",
      !exact && "This backlog is too large to count exactly: cancelled messages may be included, and new ones missing."));
}

const nextColumns = (topic, subscription, now) => [
  { label: "Deliver at", text: true, cell: (row) => time(row.deliverAt) },
  { label: "In", text: true, cell: (row) => duration(Math.max(0, row.deliverAt - now)) },
  topic.partitions > 0 && { label: "Partition", cell: (row) => parseTopic(row.topic).partition },
  ...contentColumns(),
  { label: "Actions", cell: (row) => h("div.buttons", null, cancelButton(subscription, row)) },
].filter(Boolean);
