// Backlogs in messages and by age. The broker stores a batch as one entry, and may only estimate the messages.

import { h } from "./dom.js";
import { UNKNOWN, atLeast, count, duration, plural, sum } from "./format.js";

const SIGNS = { about: "≈\xa0", atLeast: "≥\xa0" };
const REMARKS = { about: "Estimated for", atLeast: "Not fully counted; at least" };

export const entries = (number) => plural(number, "entry", "entries");

/** An estimate has no more digits than it deserves. */
export function backlogText({ backlogMessages: messages, backlogPrecision: precision }, format = count) {
  if (precision && !messages) return UNKNOWN;
  return (SIGNS[precision] ?? "") + format(precision === "about" ? Number(messages.toPrecision(2)) : messages);
}

export function backlogWords(row) {
  const text = backlogText(row);
  return `${text === UNKNOWN ? "an unknown number of" : text} ${row.backlogMessages === 1 ? "message" : "messages"}`;
}

export const BACKLOG = {
  label: "Backlog",
  key: "backlogMessages",
  cell: (row) => h(row.msgBacklog ? "span" : "span.note",
    { title: `${REMARKS[row.backlogPrecision] ?? "Messages in"} ${entries(row.msgBacklog)}` }, backlogText(row)),
};

export const OLDEST = {
  label: "Oldest",
  key: "backlogAgeMs",
  cell(row) {
    const isPartial = row.backlogPrecision === "atLeast";
    if (row.backlogAgeMs) return isPartial ? atLeast(row.backlogAgeMs, duration) : duration(row.backlogAgeMs);
    return h("span.note", null, row.msgBacklog || isPartial ? UNKNOWN : "–");
  },
};

/** For Exclusive and Failover subscriptions, the broker may estimate the number from their average batch. */
export const unackedText = (row, format = count) =>
  (row.unackedEstimated && row.unackedMessages ? SIGNS.about : "") + format(row.unackedMessages);

export const UNACKED = {
  label: "Unacked",
  key: "unackedMessages",
  cell: (row) => h(row.unackedMessages ? "span" : "span.note", null, unackedText(row)),
};

/** The figures of a backlog that has `msgBacklog` entries now, from its `row` in a snapshot of some seconds ago. */
export function currentBacklog(msgBacklog, row) {
  if (!msgBacklog) return { backlogMessages: 0, backlogAgeMs: 0 };
  if (!row?.msgBacklog) return { backlogMessages: msgBacklog, backlogAgeMs: 0, backlogPrecision: "atLeast" };
  if (row.backlogPrecision === "atLeast") {
    // A lower bound cannot be scaled: the entries that the snapshot lacks may be single messages.
    const batched = msgBacklog >= row.msgBacklog ? row.backlogMessages - row.msgBacklog : 0;
    return { backlogMessages: msgBacklog + batched, backlogAgeMs: row.backlogAgeMs, backlogPrecision: "atLeast" };
  }
  const holds = row.msgBacklog === msgBacklog || row.msgBacklog === row.backlogMessages;
  return {
    backlogMessages: Math.round((msgBacklog * row.backlogMessages) / row.msgBacklog),
    backlogAgeMs: row.backlogAgeMs,
    backlogPrecision: row.backlogPrecision ?? (holds ? undefined : "about"),
  };
}

export const totalBacklog = (rows) => ({
  backlogMessages: rows.reduce((sum, row) => sum + row.backlogMessages, 0),
  unackedMessages: sum(rows, "unackedMessages"),
  unackedEstimated: sum(rows, "unackedEstimated"),
  backlogAgeMs: rows.reduce((most, row) => Math.max(most, row.backlogAgeMs), 0),
  backlogPrecision: ["atLeast", "about"].find((each) => rows.some((row) => row.backlogPrecision === each)),
});
