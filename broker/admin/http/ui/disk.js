// The disk: how much room is left, how fast it goes, and which topics hold it.

import { h } from "./dom.js";
import { UNKNOWN, bytes, count, duration, plural, sentence } from "./format.js";
import { list } from "./session.js";
import { TOPIC_NAME } from "./topics.js";
import { card, empty, figure, heading, href, meter, namespaceLink, remember, storedFigure, table, tile } from "./widgets.js";

const SHOWN = 10;
/** Below this part of the volume, the room counts as low. */
const LOW = 0.1;
/** A trend needs samples over this time. */
const TREND_MS = 10_000;
/**
 * The broker visits all idle topics to find their sizes. So those are reused for a multiple of the time that this takes,
 * and `IDLE_MS` longer while the number of idle topics stays the same.
 */
const [IDLE_FACTOR, IDLE_MS] = [10, 10_000];

const perSecond = (value) => (value === null ? UNKNOWN : `${bytes(value)}/s`);

/**
 * The figures at the top. A sample has the fields of `disk` in the broker's overview, and the totals of all topics. A
 * figure is shown if the sample has a value for its `key`, so a new figure needs only its field and a line here.
 */
const TILES = [
  { label: "Room left", key: "room", format: bytes, note: ({ size }) => `for messages, of ${bytes(size)}` },
  { label: "Stored", key: "storageSize", format: bytes, note: ({ topics }) => `in ${plural(topics, "topic")}` },
  { label: "In backlogs", key: "backlogSize", format: bytes, note: () => "waiting for acknowledgment" },
  { label: "To sort and merge", key: "mergePending", format: bytes, note: () => "in the background" },
  { label: "Offloaded", key: "offloaded", format: bytes, note: () => "of files only in the bucket" },
  { label: "Backup lag", key: "backupLagMs", format: duration, note: () => "since the last restore point" },
  { label: "Incoming", key: "msgThroughputIn", format: perSecond, note: () => "of messages", always: true },
];

/** The cards below the figures. Each gets the view's data, and may return null. */
const CARDS = [volume, largestTopics, largestNamespaces];

const history = [];

export function disk() {
  let idle;
  return {
    title: "Disk",
    async load(signal) {
      let [topics, namespaces] = await Promise.all([
        list("", { sort: "storageSize" }, signal),
        list("", { sort: "storageSize", group: "namespace" }, signal),
      ]);
      const mark = `${topics.idle} ${topics.totals.idleParts}`;
      if (!topics.idle && !topics.totals.idleParts) idle = undefined;
      else if (!idle || performance.now() > idle.until + (idle.mark === mark ? IDLE_MS : 0)) {
        const began = performance.now();
        topics = await list("", { sort: "storageSize", withIdle: true }, signal);
        idle = { mark, rows: topics.largestIdle, until: began + IDLE_FACTOR * (performance.now() - began) };
      }
      const sample = { ...topics.totals, ...topics.broker.disk, timeMs: topics.timeMs };
      remember(history, sample);
      return { sample, topics: withIdle(topics.rows, idle?.rows ?? []), hasIdle: Boolean(idle), namespaces: namespaces.rows };
    },
    draw: (data) => [
      heading("Disk", "The volume of the data directory"),
      diskWarnings(data.sample),
      h("div.tiles", null, TILES.filter(({ key, always }) => always || Number.isFinite(data.sample[key]))
        .map((each) => tile(history, { ...each, note: each.note(data.sample) }))),
      CARDS.map((draw) => draw(data)),
    ],
  };
}

/** Adds the sizes of idle topics and partitions to the rows of the loaded ones, and sorts them by size. */
function withIdle(loaded, idle) {
  const rows = new Map(loaded.map((row) => [row.name, row]));
  for (const { name, storageSize, parts, loaded: known } of idle) {
    const row = rows.get(name) ?? known ?? { name, storageSize: 0, backlogSize: null, msgThroughputIn: 0 };
    // A topic that has been loaded since has its whole size already.
    if (rows.has(name) && !row.idleParts) continue;
    rows.set(name, { ...row, storageSize: row.storageSize + storageSize, sizedParts: parts });
  }
  return [...rows.values()].sort((a, b) => b.storageSize - a.storageSize);
}

export function diskWarnings({ size, room, failure, backupFailure }) {
  const remedy = "Skip or delete backlogs, shorten the retention, or enlarge the volume.";
  return [
    room === 0 && h("p.problem", null, `The disk is full: publishes are refused. ${remedy}`),
    room > 0 && room < LOW * size && h("p.warning", null, `The disk has room for only ${bytes(room)}. ${remedy}`),
    failure && h("p.problem", null, sentence(failure)),
    backupFailure && h("p.problem", null, sentence(`The backup fails: ${backupFailure}`)),
  ];
}

/** The short form, for the overview. */
export function diskCard({ size, room }) {
  if (size === null) return null;
  return card("Disk", h("a", { href: href("disk") }, `${bytes(room)} left of ${bytes(size)}`),
    h("div.body", null, meter([[room < LOW * size ? "log" : "inbound", size - room]], size)));
}

function trend() {
  const [first, last] = [history[0], history.at(-1)];
  const span = last.timeMs - first.timeMs;
  // The growth of the topics, because other programs that write to the volume would make the estimate jump.
  const perMs = (last.storageSize - first.storageSize) / span;
  // With a bucket, old messages make room by themselves.
  if (span < TREND_MS || !last.room || Number.isFinite(last.offloaded)) return null;
  if (perMs <= 0) return `No growth in the last ${duration(span)}`;
  return `Growing by ${bytes(1000 * perMs)}/s; at that rate full in ${duration(last.room / perMs)}`;
}

function volume({ sample }) {
  const { size, room, offloaded } = sample;
  // The oldest messages are offloaded first, and those are the acknowledged ones.
  const storageSize = Math.max(0, sample.storageSize - (offloaded ?? 0));
  const backlogSize = Math.min(sample.backlogSize, storageSize);
  if (size === null) return card("Volume", null, empty("Its size is not known."));
  const parts = [
    ["log", offloaded ? "Backlogs on this disk" : "Backlogs", backlogSize],
    ["cache", "Acknowledged messages that are still stored", Math.max(0, storageSize - backlogSize)],
    ["tls", "Other files, space not yet reclaimed, and the broker's reserve", Math.max(0, size - room - storageSize)],
  ];
  return card("Volume", h("span.note", null, trend()), h("div.body", null,
    meter(parts.map(([kind, , value]) => [kind, value]), size),
    h("dl.legend", null, [...parts, ["free", "Room for messages", room]].map(([kind, label, value]) =>
      [h("dt", null, h(`span.swatch.${kind}`), label), h("dd", null, bytes(value))]))));
}

const STORED = storedFigure("Stored", "storageSize", bytes);

function largest(title, view, first, rows, total, note) {
  const share = (row) => [
    meter([["inbound", row.storageSize]], total),
    h("span.percent", null, `${count((100 * row.storageSize) / total)} %`),
  ];
  const columns = [
    first,
    { label: "Stored", cell: (row) => STORED.cell({ ...row, idleParts: row.idleParts - (row.sizedParts ?? 0) }) },
    storedFigure("In backlogs", "backlogSize", bytes),
    figure("Incoming", "msgThroughputIn", perSecond),
    { label: "Share", cell: share },
  ];
  const stored = rows.filter((row) => row.storageSize > 0).slice(0, SHOWN);
  return card(title, h("a", { href: href(view, { sort: "storageSize" }) }, `All ${view}`),
    stored.length ? table(columns, stored) : !total && empty("No messages are stored."),
    note && h("p.note.foot", null, note));
}

function largestTopics({ topics, hasIdle, sample }) {
  const note = hasIdle && "Idle topics and partitions are included only if they store at least 1 MiB.";
  return largest("Largest topics", "topics", TOPIC_NAME, topics, sample.storageSize, note);
}

function largestNamespaces({ namespaces, sample }) {
  if (namespaces.filter((row) => row.storageSize > 0).length < 2) return null;
  const first = { label: "Namespace", text: true, cell: (row) => namespaceLink(row.name) };
  return largest("Largest namespaces", "namespaces", first, namespaces, sample.storageSize);
}
