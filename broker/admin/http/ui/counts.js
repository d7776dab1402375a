// How many messages an action discards or delivers again: counted by the broker beforehand, and checked afterwards.
// A count is `{ entries, messages, precision }`.

import { get, subscriptionPath, topicPath } from "./api.js";
import { backlogWords } from "./backlog.js";

const UNKNOWN = { entries: 0, messages: 0, precision: "atLeast" };

export const isNone = ({ messages, precision }) => !messages && !precision;
export const inWords = ({ messages, precision }) => backlogWords({ backlogMessages: messages, backlogPrecision: precision });
export const roughly = (count) => ({ ...count, precision: count.precision ?? "about" });

/**
 * What moving a cursor would do: `{ discarded, replayed }`. `move` has one of `skip`, `olderThan`, `resetTime` and
 * `resetId`. Without a subscription it is about all of them, and without a move either about all stored messages.
 */
export async function forecast(topic, subscription, move = {}, signal) {
  if (topic.startsWith("non-persistent:")) return { discarded: { entries: 0, messages: 0 } };
  const path = subscription === null ? topicPath(topic) : subscriptionPath(topic, subscription);
  // An operator must be able to discard messages that cannot be read.
  return get(`${path}/countMessages`, move, signal).catch((error) => ({ discarded: UNKNOWN, replayed: UNKNOWN, error }));
}

/** Awaits `action`, which makes the `move`, and returns what that has `discarded` and `replayed`. */
export async function measured(topic, subscription, move, action) {
  const before = await forecast(topic, subscription, move);
  await action();
  const after = await forecast(topic, subscription);
  const { discarded, replayed } = before;
  // The count of published entries begins anew when a topic is loaded.
  const passed = before.backlog + Math.max(0, after.published - before.published) - after.backlog;
  const surplus = passed - discarded.entries + replayed.entries;
  if (surplus === 0) return before;
  if (Number.isNaN(surplus) || before.hasConsumers || after.hasConsumers) {
    // What consumers have acknowledged meanwhile cannot be told from what the action did.
    const mayGrow = move.skip === "all" && after.published !== before.published;
    return {
      discarded: discarded.entries || mayGrow ? roughly(discarded) : discarded,
      replayed: replayed.entries ? roughly(replayed) : replayed,
    };
  }
  return replayed.entries ? { discarded, replayed: corrected(replayed, -surplus) } : { discarded: corrected(discarded, surplus), replayed };
}

/** A count with `more` entries, whose messages were not counted. */
function corrected(count, more) {
  const entries = Math.max(0, count.entries + more);
  if (!entries) return { entries, messages: 0 };
  if (!count.entries) return { entries, messages: entries, precision: "atLeast" };
  return roughly({ ...count, entries, messages: Math.round((count.messages * entries) / count.entries) });
}

/** A forecast as a sentence. */
export function forecastText({ discarded, replayed, error }, isReset = false) {
  const amount = (count) => (isNone(count) ? "no message" : inWords(count));
  if (error) return `The messages cannot be counted: ${error.message}`;
  const again = isReset && amount(replayed).replace("message", "acknowledged message");
  return `This discards ${amount(discarded)}${isReset ? `, and delivers ${again} again` : ""}.`;
}
