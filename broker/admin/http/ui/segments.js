// The segments of a scalable topic: a picture of their key ranges, their lists, and the changes of a layout.

import { change, strong } from "./actions.js";
import { topicPath } from "./api.js";
import { entries } from "./backlog.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, count, duration, plural, rate } from "./format.js";
import { access } from "./session.js";
import { name, rowButton } from "./widgets.js";

const HASHES = 0x10000;
/** Heights in the picture, in pixels. */
const [LABELS, BARS, SEALED] = [44, 96, 22];
/** Generations of sealed segments in the picture. Older ones are only listed. */
const GENERATIONS = 4;
/** Subscriptions that the row of a sealed segment names. */
const NAMED = 3;
/** Each rate of a segment, and the threshold of the policy above which that is split. */
const THRESHOLDS = {
  msgRateIn: "splitMsgRateInThreshold",
  msgThroughputIn: "splitBytesRateInThreshold",
  msgRateOut: "splitMsgRateOutThreshold",
  msgThroughputOut: "splitBytesRateOutThreshold",
};

const hex = (hash) => hash.toString(16).padStart(4, "0");
const range = ({ hashRange: { start, end } }) => `${hex(start)}–${hex(end)}`;
const share = ({ hashRange: { start, end } }) => (100 * (end - start + 1)) / HASHES;
const place = (segment) => ({ x: `${(100 * segment.hashRange.start) / HASHES}%`, width: `${share(segment)}%` });
const percent = (value) => `${value < 1 && value > 0 ? "<\xa01" : count(value)}\xa0%`;

/** The highest ratio of a rate to its threshold; NaN until the rates are known. */
const heat = (segment, policy) =>
  Math.max(...Object.entries(THRESHOLDS).map(([key, most]) => (segment[key] ?? NaN) / policy[most]));

/** How far each sealed segment is from the active ones, by id. Children have higher ids than their parents. */
function generations(sealed) {
  const found = new Map();
  for (const { id, childIds } of sealed.toReversed()) {
    found.set(id, 1 + Math.max(0, ...childIds.map((child) => found.get(child) ?? 0)));
  }
  return found;
}

/** A block is as wide as its share of the keys. The bar in it is as high as its share of the highest publish rate. */
export function picture(active, sealed, policy) {
  const top = Math.max(1, ...active.map((each) => each.msgRateIn));
  const depth = generations(sealed);
  const shown = sealed.filter(({ id }) => depth.get(id) <= GENERATIONS);
  const base = LABELS + BARS;
  const block = (segment) => {
    const height = Math.max(2, (BARS * segment.msgRateIn) / top);
    const load = `${rate(segment.msgRateIn)}/s`;
    return h(`svg.segment${heat(segment, policy) > 1 ? ".hot" : ""}`, { ...place(segment), height: base },
      h("title", null, `Segment ${segment.id}, ${range(segment)}: ${load} published`),
      h("rect.range", { width: "100%", height: "100%" }),
      h("rect.load", { y: base - height, width: "100%", height }),
      share(segment) >= 3 && [h("text.name", { x: 6, y: 18 }, segment.id), h("text", { x: 6, y: 36 }, load)]);
  };
  const strip = (segment) => h("svg.sealed", { ...place(segment), y: base + 4 + SEALED * (depth.get(segment.id) - 1), height: SEALED },
    h("title", null, `Sealed segment ${segment.id}, ${range(segment)}`),
    h("rect", { width: "100%", height: "100%" }),
    share(segment) >= 3 && h("text", { x: 6, y: 15 }, `${segment.id} · sealed`));
  const rows = Math.max(0, ...shown.map(({ id }) => depth.get(id)));
  const label = `${plural(active.length, "active segment")} and ${count(sealed.length)} sealed, by key range`;
  return h("div.body", null,
    h("svg.ranges", { role: "img", "aria-label": label, height: base + (rows && 4 + SEALED * rows) },
      active.map(block), shown.map(strip)),
    h("p.note.axis", null, h("span", null, "0000"), h("span", null, "hash of the key"), h("span", null, "ffff")));
}

const LASTING = " Each key stays in order, and consumers still get what is stored.";

const split = ({ full }, { id }) => confirm({
  title: "Split segment",
  text: [`Segment ${id} of `, strong(full), " is sealed, and two new ones take half of its keys each.", LASTING],
  verb: "Split",
  run: () => change("POST", `${topicPath(full)}/split/${id}`, undefined, `Split segment ${id}`),
});

const merge = ({ full }, { id }, next) => confirm({
  title: "Merge segments",
  text: [`Segments ${id} and ${next.id} of `, strong(full), " are sealed, and a new one takes the keys of both.", LASTING],
  verb: "Merge",
  run: () => change("POST", `${topicPath(full)}/merge/${id}/${next.id}`, undefined, `Merged segments ${id} and ${next.id}`),
});

const SEGMENT = {
  label: "Segment",
  text: true,
  cell: (row) => [name(String(row.id)), " ", h("span.note", null, range(row))],
};
const STORED = { label: "Stored", cell: (row) => bytes(row.load.storageSize) };

/** `active` is sorted by key range. Only an admin gets buttons. */
export function activeColumns(topic, active, policy, isAdmin) {
  const buttons = (row) => {
    const next = active[active.indexOf(row) + 1];
    return h("div.buttons", null,
      next && rowButton("Merge", `segments ${row.id} and ${next.id}`, () => merge(topic, row, next)),
      row.hashRange.start < row.hashRange.end && rowButton("Split", `segment ${row.id}`, () => split(topic, row)));
  };
  return [
    SEGMENT,
    { label: "Keys", cell: (row) => percent(share(row)) },
    access.broker && { label: "Broker", text: true, cell: (row) => row.ownerBroker ?? "no live broker" },
    { label: "In/s", cell: (row) => rate(row.msgRateIn) },
    { label: "Out/s", cell: (row) => rate(row.msgRateOut) },
    { label: "Load", cell: (row) => h("span", { title: "Of the rate at which it is split" }, percent(100 * heat(row, policy))) },
    { label: "Buckets", cell: (row) => count(row.entryBuckets) },
    STORED,
    isAdmin && { label: "Actions", cell: buttons },
  ].filter(Boolean);
}

/** What keeps a sealed segment from being deleted. */
function waitsFor({ id, parentIds }, segments, subscriptions) {
  const behind = subscriptions.filter((each) => each.segments[id]?.msgBacklog > 0);
  const parent = parentIds.find((each) => each in segments);
  if (behind.length) {
    const named = behind.slice(0, NAMED).map((each, index) =>
      [index > 0 && ", ", name(each.name), ` (${entries(each.segments[id].msgBacklog)})`]);
    return [named, behind.length > NAMED && ` and ${count(behind.length - NAMED)} more`];
  }
  if (parent !== undefined) return `The deletion of segment ${parent}`;
  return h("span.note", null, "The next check, unless a retention or a transaction keeps it");
}

export const sealedColumns = (segments, subscriptions) => [
  SEGMENT,
  { label: "Waits for", text: true, cell: (row) => waitsFor(row, segments, subscriptions) },
  { label: "Children", text: true, cell: (row) => row.childIds.join(", ") },
  { label: "Sealed for", cell: (row) => duration(Math.max(0, Date.now() - Date.parse(row.sealedAt))) },
  STORED,
];
