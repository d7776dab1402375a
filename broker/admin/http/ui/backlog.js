// Backlogs in messages and by age. The broker stores a batch as one entry, and may only estimate the messages.

import { h } from "./dom.js";
import { count, duration, plural } from "./format.js";

const SIGNS = { about: "≈\xa0", atLeast: "≥\xa0" };
const REMARKS = { about: "Estimated for", atLeast: "Not fully counted; at least" };

export const entries = (number) => plural(number, "entry", "entries");

/** An estimate has no more digits than it deserves. */
export function backlogText({ backlogMessages: messages, backlogPrecision: precision }, format = count) {
  return (SIGNS[precision] ?? "") + format(precision === "about" ? Number(messages.toPrecision(2)) : messages);
}

export const backlogWords = (row) => `${backlogText(row)} ${row.backlogMessages === 1 ? "message" : "messages"}`;

export const BACKLOG = {
  label: "Backlog",
  key: "backlogMessages",
  cell: (row) => h(row.msgBacklog ? "span" : "span.note",
    { title: `${REMARKS[row.backlogPrecision] ?? "Messages in"} ${entries(row.msgBacklog)}` }, backlogText(row)),
};

export const OLDEST = {
  label: "Oldest",
  key: "backlogAgeMs",
  cell: (row) => (row.backlogAgeMs ? duration(row.backlogAgeMs) : h("span.note", null, row.msgBacklog ? "?" : "–")),
};

/** The figures of a backlog that has `msgBacklog` entries now, from its `row` in a snapshot of some seconds ago. */
export function currentBacklog(msgBacklog, row) {
  if (!msgBacklog) return { backlogMessages: 0, backlogAgeMs: 0 };
  if (!row?.msgBacklog) return { backlogMessages: msgBacklog, backlogAgeMs: 0, backlogPrecision: "atLeast" };
  const holds = row.msgBacklog === msgBacklog || row.msgBacklog === row.backlogMessages;
  return {
    backlogMessages: Math.round((msgBacklog * row.backlogMessages) / row.msgBacklog),
    backlogAgeMs: row.backlogAgeMs,
    backlogPrecision: row.backlogPrecision ?? (holds ? undefined : "about"),
  };
}

export const totalBacklog = (rows) => ({
  backlogMessages: rows.reduce((sum, row) => sum + row.backlogMessages, 0),
  backlogAgeMs: rows.reduce((most, row) => Math.max(most, row.backlogAgeMs), 0),
  backlogPrecision: ["atLeast", "about"].find((each) => rows.some((row) => row.backlogPrecision === each)),
});
