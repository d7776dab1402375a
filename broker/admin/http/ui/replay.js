// Sends dead letters back to the topics that they came from, after showing who will get them.

import { announce, strong } from "./actions.js";
import { request, subscriptionPath } from "./api.js";
import { confirm, openDialog } from "./dialog.js";
import { h } from "./dom.js";
import { count, parseTopic, plural, sum } from "./format.js";

const TITLE = "Replay dead letters";

/** The name that clients give such a topic unless they are told another. */
export const isDeadLetterTopic = ({ base }) => base.endsWith("-DLQ");
export const isDeadLetter = ({ properties }) => properties.some(([name]) => name === "REAL_TOPIC");
export const letterId = ({ id, topic, batchIndex }) => `${id}:${parseTopic(topic).partition ?? -1}:${batchIndex ?? -1}`;

const letters = (number) => plural(number, "letter");

function notice(...content) {
  const close = h("button", { autofocus: true, onclick: () => dialog.close() }, "Close");
  const dialog = openDialog(TITLE, h("div.stack", null, content, h("div.buttons", null, close)));
  return dialog;
}

const staying = (left) => Object.entries(left).map(([reason, number]) =>
  h("p.warning", null, `Not sent (${count(number)}): `, h("bdi", null, reason)));

/** One item for each topic, with all its partitions. */
function recipients(targets) {
  const topics = Map.groupBy(targets, ({ topic }) => parseTopic(topic).base);
  return h("ul.recipients", null, [...topics].map(([topic, parts]) => {
    const names = [...new Set(parts.flatMap((part) => part.subscriptions))];
    const others = Math.max(...parts.map((part) => part.otherSubscriptions));
    return h("li", null,
      h("p", null, `${letters(sum(parts, "letters"))} to `, strong(topic)),
      h("p", null, "Received by ", names.map((name, index) => [index > 0 && ", ", strong(name)]),
        others > 0 && ` and ${count(others)} more`));
  }));
}

/** Repeats the request until the planned number is sent. Without that end, letters that fail again would circle. */
async function send(path, { limit, ...chosen }, planned, progress) {
  for (let total = 0; ;) {
    progress.textContent = `Sent ${count(total)} of ${count(planned)}…`;
    const body = { ...chosen, limit: limit - total };
    const { replayed, left, more } = await (await request(`${path}/replay`, { method: "POST", body })).json();
    total += replayed;
    if (!more || !replayed || total >= planned || !progress.isConnected) return { total, left };
  }
}

/** Replays the backlog of a subscription, or those `ids` in it. Resolves to true if all that was planned has been sent. */
export async function replay({ full }, { name }, ids) {
  const [path, reading] = [subscriptionPath(full, name), new AbortController()];
  const waiting = notice(h("p", { role: "status" }, "Reading the letters…"));
  waiting.addEventListener("close", () => reading.abort());
  const options = { method: "POST", changes: false, body: { ids }, signal: reading.signal };
  const { targets, limit, left, more, error } = await request(`${path}/replayPlan`, options)
    .then((response) => response.json()).catch((error) => ({ error }));
  if (!waiting.open) return;
  waiting.close();
  if (error) return notice(h("p.problem", { role: "alert" }, error.message));
  const rest = more && h("p.note", null, `The page takes only the oldest ${letters(limit)} at a time. `,
    h("code", null, "vela-client replay"), " takes all.");
  if (!targets.length) return notice(h("p", null, "Found nothing to send in the backlog of ", strong(name), "."), staying(left), rest);
  const [planned, progress] = [sum(targets, "letters"), h("p.note", { role: "status" })];
  let isComplete = false;
  await confirm({
    title: TITLE,
    text: ["The letters leave the backlog of ", strong(name), ". Every subscription below receives them, even one that ",
      "has processed them before."],
    fields: [recipients(targets), staying(left), rest, progress],
    verb: `Replay ${letters(planned)}`,
    danger: true,
    async run() {
      const done = await send(path, { ids, limit, topics: targets.map(({ topic }) => topic) }, planned, progress)
        .finally(() => (progress.textContent = ""));
      announce(`Replayed ${letters(done.total)}`);
      isComplete = done.total >= planned;
      if (!isComplete) notice(h("p", null, `Replayed ${count(done.total)} of ${letters(planned)}.`), staying(done.left));
    },
  });
  return isComplete;
}

/** The same, if the subscription has yet to be chosen among `names`. */
export function replayOneOf(topic, names, ids) {
  if (names.length === 1) return replay(topic, { name: names[0] }, ids);
  notice(h("p", null, "A replay takes its letters from the backlog of one subscription. ", names.length
    ? "Choose it under Among, and search again."
    : "Create one that starts at the earliest stored message."));
}
