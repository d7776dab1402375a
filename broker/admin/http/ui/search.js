// One search for messages, which can go on into the past or follow new ones. It needs no subscription.

import { get, request, subscriptionPath, topicPath } from "./api.js";
import { present } from "./payload.js";
import { isWatched } from "./session.js";

/** Messages that are kept while following, and their characters. Older ones are dropped. */
const KEPT = 1000;
const KEPT_CHARACTERS = 32 << 20;
/** The least pause between the requests of following. */
const FOLLOW_MS = 500;
/** After so many responses in a row that did not reach the end, following skips to the newest messages. */
const BEHIND_MAX = 5;
/** The place before all entries of a partition. */
const BEGINNING = "0:0:0";

export const fullId = ({ id, batchIndex }) => (batchIndex === null ? id : `${id}:${batchIndex}`);

async function post(path, body, signal) {
  const response = await request(`${path}/searchMessages`, { method: "POST", changes: false, body, signal });
  return response.json();
}

function toRow(message) {
  const row = { ...message, ...present(message) };
  return { ...row, characters: JSON.stringify(row).length };
}

/** The message with an id in one partition, or the first of its batch; null if it is no longer stored. */
export async function messageById(topic, id, { maxBytes, signal } = {}) {
  const { messages: [message] } = await post(topicPath(topic), { id, maxBytes, maxMessages: 1 }, signal);
  return message ? toRow(message) : null;
}

/** A row with as much of its value as the broker gives; null if the message is no longer stored. */
export const wholeMessage = async (row, maxBytes) => (row.truncated ? messageById(row.topic, fullId(row), { maxBytes }) : row);

/** The body of a search. A filter `name=value` asks for that value of the property, and `name` for any. */
function searchBody({ key, property, selector, text, from, to, order, late, scheduled }) {
  const [, name, propertyValue] = /^([^=]+)(?:=(.*))?$/s.exec(property ?? "") ?? [];
  // An address has times in UTC, so that it means the same to everybody.
  const [start, end] = [from, to].map((each) => (each ? Math.max(0, Date.parse(each)) : undefined));
  return {
    key, property: name?.trim(), propertyValue: propertyValue?.trim(), selector, text, from: start, to: end, order,
    late: Boolean(late), scheduled: Boolean(scheduled),
  };
}

export class Search {
  rows = [];
  /** Entries that were searched, and that following has left out. */
  searched = 0;
  skipped = 0;
  /** Messages that following has found. */
  arrived = 0;
  /** "searching", "following" or null. */
  activity = null;
  #topic; #filter; #path; #changed; #running;
  /** Where new messages begin in each partition. */
  #end;

  constructor(topic, filter, changed) {
    const source = filter.partition ? `${topic}-partition-${filter.partition}` : topic;
    this.#path = filter.subscription ? subscriptionPath(source, filter.subscription) : topicPath(source);
    [this.#topic, this.#filter, this.#changed] = [topic, filter, changed];
  }

  /** Loads the first rows. A refusal becomes the `problem`. */
  async begin(signal) {
    await this.#step(signal).catch((error) => {
      if (![400, 404, 409, 412].includes(error.status)) throw error;
      this.problem = error.message;
    });
  }

  get canFollow() {
    return Boolean(this.#end) && this.#filter.order !== "oldest" && !this.#filter.to;
  }

  /** Continues until there are `wanted` rows, or no more. */
  proceed(wanted) {
    return this.#run("searching", async (signal) => {
      while (this.next && this.rows.length < wanted) {
        this.#changed();
        await this.#step(signal);
      }
    });
  }

  /** Puts new messages before the rows until it is stopped. It outlasts restarts and moves. */
  follow() {
    return this.#run("following", async (signal) => {
      for (let behind = 0; !signal.aborted;) {
        this.#changed();
        const began = performance.now();
        try {
          if (isWatched()) behind = (await this.#poll(behind + 1 >= BEHIND_MAX, signal)) ? 0 : behind + 1;
        } catch (error) {
          if (signal.aborted || !(error.status === 0 || error.status >= 500)) throw error;
          this.problem = `${error.message} Trying again…`;
        }
        this.#changed();
        // The broker gets at least as much time for others as this request took.
        await new Promise((resolve) => setTimeout(resolve, Math.max(FOLLOW_MS, performance.now() - began)));
      }
    });
  }

  stop() {
    this.#running?.abort();
    this.activity = this.problem = null;
  }

  /** The rows so far, and then the other matches, which are not kept. A live list has only its rows. */
  async *all(signal) {
    let next = this.activity === "following" ? null : this.next;
    yield* this.rows;
    while (next) {
      const { messages, ...answer } = await post(this.#path, { ...searchBody(this.#filter), next, bulk: true }, signal);
      next = answer.next;
      yield* messages;
    }
  }

  async #run(activity, work) {
    this.stop();
    const { signal } = (this.#running = new AbortController());
    this.activity = activity;
    const problem = await work(signal).catch((error) => error.message);
    if (signal.aborted) return;
    Object.assign(this, { activity: null, problem });
    this.#changed();
  }

  async #read(more, signal) {
    const { messages, ...answer } = await post(this.#path, { ...searchBody(this.#filter), ...more }, signal);
    signal.throwIfAborted();
    this.searched += answer.entriesSearched;
    return { ...answer, rows: messages.map(toRow) };
  }

  async #step(signal) {
    const { rows, next, end, entriesLeft, entriesLater, mayBeAcknowledged } = await this.#read({ next: this.next }, signal);
    this.#end ??= end;
    this.entriesLater ??= entriesLater;
    Object.assign(this, { rows: [...this.rows, ...rows], next, entriesLeft, mayBeAcknowledged });
  }

  /** Resolves to whether following is at the end of the topic. */
  async #poll(skips, signal) {
    const read = () => this.#read({ order: "oldest", bulk: true, next: this.#end }, signal);
    const { rows, next, end, entriesLeft } = await read().catch(async (error) => {
      if (error.status !== 409) throw error;
      // The topic has got more partitions.
      const { partitions } = await get(`${topicPath(this.#topic)}/partitions`, {}, signal);
      const widen = (places, place) => Array.from({ length: partitions }, (_, index) => places[index] ?? place);
      [this.#end, this.next] = [widen(this.#end, BEGINNING), this.next && widen(this.next, null)];
      return read();
    });
    // Behind a load balancer, a broker of an earlier version may have answered.
    if (!end) return true;
    this.#end = skips ? end : end.map((place, index) => next?.[index] ?? place);
    if (skips) this.skipped += entriesLeft;
    this.arrived += rows.length;
    this.problem = null;
    const all = [...rows.reverse(), ...this.rows];
    let characters = 0;
    this.rows = all.slice(0, KEPT).filter((row) => (characters += row.characters) <= KEPT_CHARACTERS);
    // Going on into the past would leave a gap.
    if (this.rows.length < all.length) this.next = null;
    return skips || !next;
  }
}
