// The parts that views are made of.

import { backlogText, unackedText } from "./backlog.js";
import { h } from "./dom.js";
import { atLeast, bytes, count, duration, parseTopic, plural, rate, sentence } from "./format.js";

/** Time that a chart spans at most. */
const CHART_MS = 120_000;

/** The address of a view. Empty parameters are left out. */
export function href(view, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
  return `#/${view}${query.size ? `?${query}` : ""}`;
}

export const badge = (state, text = state) => h(`span.badge.${state}`, null, text);
export const empty = (...text) => h("p.empty", null, text);
export const name = (text) => h("bdi.name", null, text);

/** The state of a topic or of several. A subscription that is stopped is red in its own row, and only amber here. */
export function topicBadge({ state, subscriptionState, replicationState }) {
  if (state) return badge(state);
  if (replicationState) return badge("slowed", "replication behind");
  return ["stopped", "slowed"].includes(subscriptionState) && badge("slowed", "subscription behind");
}

export function heading(title, note, ...buttons) {
  return h("div.heading", null,
    h("div", null, h("h1", null, title), h("p.note", null, note)),
    h("div.buttons", null, buttons));
}

export function card(title, aside, ...content) {
  return h("section.card", { "aria-label": title }, h("header", null, h("h2", null, title), aside), content);
}

/** Links to the parts of a view: `[label, address]`. The label of the current part is `current`. */
export function tabs(links, current) {
  return h("nav.tabs", { "aria-label": "Parts" }, links.filter(Boolean).map(([label, href]) =>
    h("a", { href, "aria-current": label === current && "page" }, label)));
}

/** A button of a table's row. `subject` tells it from those of other rows. */
export function rowButton(verb, subject, onclick) {
  const label = `${verb} ${subject}`;
  return h(verb === "Peek" ? "button" : "button.change", { onclick, "aria-label": label, "data-key": label }, verb);
}

/** Labelled values from `[label, value]`. Absent values are left out. */
export function facts(pairs) {
  const known = pairs.filter(([, value]) => value !== null && value !== undefined && value !== false);
  return h("dl.facts", null, known.map(([label, value]) => [h("dt", null, label), h("dd", null, value)]));
}

/** A column of one figure, which the broker can sort by. Zeros are pale. */
export const figure = (label, key, format) => ({
  label,
  key,
  cell: (row) => h(row[key] ? "span" : "span.note", null, format(row[key])),
});

/** A figure that idle partitions and segments have a share in. The row of their topic lacks that share. */
export const storedFigure = (label, key, format) => ({
  ...figure(label, key, format),
  cell: (row) => (row.idleParts > 0 && row.name.includes("://")
    ? h("span", { title: `Without ${plural(row.idleParts, row.segments ? "idle segment" : "idle partition")}` }, atLeast(row[key], format))
    : figure(label, key, format).cell(row)),
});

/** The warning of a view whose figures lack the topics of some brokers. */
export const silenceWarning = ({ silentBrokers }) => silentBrokers > 0 &&
  h("p.warning", null, `These figures are partial: ${plural(silentBrokers, "broker does", "brokers do")} not answer.`);

/** One page of the broker's rows, with links that sort and page them. `address(changes)` makes their targets. */
export function pagedTable(columns, { rows, matching, offset, pageSize }, sort, address) {
  const link = (label, changes) => h("a", { href: address(changes), "data-key": label }, label);
  const sortable = (column) => (column.key ? {
    ...column,
    head: link(column.label, { sort: column.key }),
    sorted: column.key === sort && (column.text ? "ascending" : "descending"),
  } : column);
  return [
    matching > pageSize && h("nav.pager", { "aria-label": "Pages" },
      h("span.note", null, `${count(offset + 1)}–${count(offset + rows.length)} of ${count(matching)}`),
      offset > 0 && link("Previous", { offset: Math.max(0, offset - pageSize) }),
      offset + pageSize < matching && link("Next", { offset: offset + pageSize })),
    table(columns.map(sortable), rows),
  ];
}

export const namespaceLink = (namespace) => h("a", { href: href("namespace", { name: namespace }) }, name(namespace));

/** `row` tells it from links to the same topic in other rows. */
export function topicLink(topic, row) {
  const { domain, namespace, local } = parseTopic(topic);
  const prefix = `${domain === "persistent" ? "" : `${domain}://`}${namespace}/`;
  const attributes = { href: href("topic", { name: topic }), "data-key": row && `${topic} ${row}` };
  return h("a", attributes, h("span.note", null, prefix), name(local));
}

/** A column is `{ label, cell(row) }`, with `text` if it holds no numbers, and `head` and `sorted` if it sorts. */
export function table(columns, rows) {
  const kind = (column) => (column.text ? "text" : "number");
  const head = (column) => h(`th.${kind(column)}`, { "aria-sort": column.sorted }, column.head ?? column.label);
  const cell = (column, row) => h(`td.${kind(column)}`, { "data-label": column.label }, column.cell(row));
  return h("table", null,
    h("thead", null, h("tr", null, columns.map(head))),
    h("tbody", null, rows.map((row) => h("tr", null, columns.map((column) => cell(column, row))))));
}

/** A horizontal bar of `[class, value]` parts out of `total`. The same numbers always stand beside it as text. */
export function meter(parts, total) {
  let end = 0;
  return h("svg.meter", { "aria-hidden": "true" }, parts.map(([kind, value]) => {
    const [start, width] = [end, value > 0 ? Math.max(0.5, (100 * value) / total) : 0];
    end += width;
    return h(`rect.${kind}`, { x: `${start}%`, width: `${width}%`, height: "100%" });
  }));
}

/** Adds a sample, which has a `timeMs`, to a history, and drops those that have left the chart. */
export function remember(history, sample) {
  if (history.at(-1)?.timeMs !== sample.timeMs) history.push(sample);
  while (Math.abs(sample.timeMs - history[0].timeMs) > CHART_MS) history.shift();
}

function sparkline(samples, key) {
  const history = samples.filter((sample) => Number.isFinite(sample[key]));
  if (!history.length) return h("svg.sparkline", { "aria-hidden": "true" });
  const [start, end] = [history[0].timeMs, history.at(-1).timeMs];
  const top = Math.max(1, ...history.map((sample) => sample[key]));
  const height = (sample) => 29 - (26 * sample[key]) / top;
  const points = end > start
    ? history.map((sample) => `${(100 * (sample.timeMs - start)) / (end - start)},${height(sample)}`).join(" ")
    : `0,${height(history[0])} 100,${height(history[0])}`;
  return h("svg.sparkline", { viewBox: "0 0 100 30", preserveAspectRatio: "none", "aria-hidden": "true" },
    h("polygon", { points: `0,30 ${points} 100,30` }), h("polyline", { points }));
}

/** The latest value of `key` in a history of samples, above a chart of all of them. */
export function tile(history, { label, key, format, unit, note }) {
  return h("section.card.tile", { "aria-label": label },
    h("h2", null, label),
    h("p.value", null, format(history.at(-1)[key]), " ", h("span.note", null, unit)),
    h("p.note", null, note),
    sparkline(history, key));
}

/** Rates, backlog and storage of one or more topics, from a history of samples. */
export function tiles(history, storageNote) {
  const now = history.at(-1);
  const throughput = (value) => (value === null ? "measuring…" : `${bytes(value)}/s`);
  const oldest = now.backlogPrecision === "atLeast" ? atLeast(now.backlogAgeMs, duration) : duration(now.backlogAgeMs);
  const backlog = {
    format: () => backlogText(now, rate),
    unit: now.backlogMessages === 1 ? "message" : "messages",
    note: [now.backlogAgeMs > 0 && `oldest ${oldest} · `, `${unackedText(now, rate)} unacked`],
  };
  return h("div.tiles", null, [
    { label: "Published", key: "msgRateIn", unit: "msg/s", note: throughput(now.msgThroughputIn) },
    { label: "Delivered", key: "msgRateOut", unit: "msg/s", note: throughput(now.msgThroughputOut) },
    { label: "Backlog", key: "backlogMessages", ...backlog },
    { label: "Stored", key: "storageSize", format: bytes, note: storageNote },
  ].map((each) => tile(history, { format: rate, ...each })));
}

function subject({ subject: text, producer, consumer, replicator, subscription, topic, address }) {
  if (text) return text;
  if (replicator) return ["Replication to ", name(replicator)];
  if (producer !== null) return ["Producer ", name(producer)];
  if (consumer !== null) return ["Consumer ", name(consumer), " of ", name(subscription)];
  if (subscription !== null) return ["Subscription ", name(subscription)];
  if (topic) return "Topic";
  return address ? ["Connection ", name(address)] : "Storage";
}

/** The segment or the partition that a finding is about, as `[kind, number]`. */
function partOf({ topic, segment }) {
  const { partition } = parseTopic(topic ?? "");
  return Number.isInteger(segment) ? ["segment", segment] : partition && ["partition", partition];
}

/** Keeps one finding of those that partitions or segments of one topic have in common, and counts them in `parts`. */
export function oncePerTopic(list) {
  const groups = Map.groupBy(list, (finding, index) => {
    const { topic, subscription, producer, consumer, address, reason, transaction } = finding;
    const { base } = parseTopic(topic ?? "");
    // The broker names a partitioned producer anew on each partition, so clients are told apart by their addresses.
    const key = [base, subscription, !producer, consumer, address, reason, transaction?.id];
    return partOf(finding) ? JSON.stringify(key) : index;
  });
  return [...groups.values()].flatMap((group) => {
    const parts = new Set(group.map((finding) => partOf(finding)?.[1])).size;
    return parts > 1 ? { ...group[0], parts } : group;
  });
}

/** Where a finding is. The topic that the view is about, `within`, is not named again. */
function place(finding, within) {
  const { topic, parts } = finding;
  if (!topic) return null;
  const [{ base }, [kind, number] = []] = [parseTopic(topic), partOf(finding)];
  if (parts || kind === "segment") {
    return [` on ${parts ? plural(parts, kind) : `${kind} ${number}`}`, base !== within && [" of ", topicLink(base)]];
  }
  return topic !== within && [" on ", base === within ? `${kind} ${number}` : topicLink(topic)];
}

/** What the broker's diagnosis has found. `action(finding)` may give a button. */
export function findings(list, { within, action } = {}) {
  const cause = (finding) =>
    sentence(finding.parts ? `${partOf(finding).join(" ")}, for example: ${finding.cause}` : finding.cause);
  // Remedies are fixed texts of the broker, with settings and commands between backticks.
  const remedy = (text) => sentence(text).split("`").map((part, index) => (index % 2 ? h("code", null, part) : part));
  return h("ul.findings", null, list.map((finding) => h("li", null,
    h("div.state", null,
      badge(finding.state),
      finding.durationMs >= 1000 && h("span.note", { title: finding.since }, `for ${duration(finding.durationMs)}`)),
    h("div", null,
      h("p", null, subject(finding), place(finding, within)),
      h("p", null, cause(finding), " ", h("span.note", null, remedy(finding.remedy))),
      action?.(finding)))));
}

export function allClear() {
  return h("p.clear", null, badge("ok"), "No producer, consumer or subscription is waiting.");
}
