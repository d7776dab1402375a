// Changes of namespaces, topics and subscriptions. Each action says what it will do and waits for a confirmation.

import { get, namespacePath, request, subscriptionPath, topicPath } from "./api.js";
import { forecast, forecastText, inWords, isNone, measured, roughly } from "./counts.js";
import { checkbox, choice, confirm, field, toast } from "./dialog.js";
import { h } from "./dom.js";
import { parseTopic, plural, sum } from "./format.js";
import { access } from "./session.js";
import { href, rowButton } from "./widgets.js";

const INT_MAX = 2 ** 31 - 1;
const MESSAGE_ID = "\\s*\\d{1,15}:\\d{1,15}(:\\d{1,9})?\\s*";
const NAME_RULE = "the names of tenants and namespaces have only the letters A to Z and a to z, digits, and - _ = : .";

export const strong = (name) => h("strong", null, h("bdi", null, name));
const target = (topic, subscription) => ["subscription ", strong(subscription), " of ", strong(topic)];

/** Says what was done, and has the view loaded again. */
export function announce(done) {
  toast(done);
  dispatchEvent(new Event("changed"));
}

export async function change(method, path, body, done) {
  await request(path, { method, body });
  announce(done);
}

/** For `catch`: the broker refuses a name in Pulsar's words, which do not give the rule. */
export function explainName(error) {
  throw /^(Tenant|Namespace) name is not valid$/.test(error.message) ? new Error(`${error.message}: ${NAME_RULE}`) : error;
}

export const createNamespace = (tenant) => confirm({
  title: "Create namespace",
  text: "A namespace is a group of topics that share policies and permissions.",
  fields: [
    field("Tenant", { name: "tenant", value: tenant || "public" }),
    field("Name", { name: "name", autofocus: true }),
  ],
  verb: "Create",
  async run({ tenant, name }) {
    const full = `${tenant.trim()}/${name.trim()}`;
    if (full.split("/").length > 2) throw new Error("The names of tenants and namespaces have no slash.");
    await change("PUT", namespacePath(full), undefined, `Created ${full}`).catch(explainName);
    location.hash = href("namespace", { name: full });
  },
});

export const createTopic = (namespace = "public/default") => confirm({
  title: "Create topic",
  text: ["A short name goes into the namespace ", strong(namespace), ". For another one, write tenant/namespace/name. ",
    "For a scalable topic write topic://tenant/namespace/name; the number is then that of its first segments."],
  fields: [
    field("Name", { name: "name" }),
    field("Partitions (0: not partitioned)", { name: "partitions", type: "number", min: 0, max: 10_000, value: 0 }),
  ],
  verb: "Create",
  async run({ name, partitions }) {
    const typed = name.split("/").map((part) => part.trim()).join("/");
    const { full, scalable } = parseTopic(typed.includes("/") ? typed : `${namespace}/${typed}`);
    const count = Number(partitions) || undefined;
    const [rest, body] = scalable ? [`?numInitialSegments=${count ?? 1}`] : [count ? "/partitions" : "", count];
    await change("PUT", topicPath(full) + rest, body, `Created ${full}`).catch(explainName);
    location.hash = href("topic", { name: full });
  },
});

/** Deletes what the view is about, and goes to another `address`. */
async function remove(path, what, address) {
  await request(path, { method: "DELETE" });
  toast(`Deleted ${what}`);
  location.hash = address;
}

export const deleteNamespace = (namespace) => confirm({
  title: "Delete namespace",
  text: ["This deletes ", strong(namespace), " with its policies and permissions. It discards no message: ",
    "its topics must be deleted first."],
  verb: "Delete",
  danger: true,
  run: () => remove(namespacePath(namespace), namespace, href("namespaces", { tenant: namespace.split("/")[0] })),
});

export const deleteTopic = ({ full, local, namespace, partitions }) => confirm({
  title: "Delete topic",
  text: ["This deletes ", strong(full), partitions > 0 && ` and its ${plural(partitions, "partition")}`,
    ", with all messages, subscriptions, schemas and policies."],
  fields: [
    field(h("span", null, "Type ", strong(local), " to confirm"), { name: "name", autofocus: true }),
    checkbox("Disconnect its producers and consumers", "force"),
    h("p.note", null, "A client that reconnects may create the topic again."),
  ],
  preview: { text: async (_, signal) => forecastText(await forecast(full, null, {}, signal)) },
  verb: "Delete",
  danger: true,
  async run({ name, force }) {
    if (name.trim() !== local.trim()) throw new Error("That is not the name of this topic.");
    const path = `${topicPath(full)}${partitions ? "/partitions" : ""}?force=${!!force}`;
    const { discarded } = await forecast(full, null);
    // Only a topic with clients changes between the count and the deletion.
    const lost = force && discarded.messages ? roughly(discarded) : discarded;
    return remove(path, `${full} with ${inWords(lost)}`, href("namespace", { name: namespace }));
  },
});

export const addPartitions = ({ full, partitions }) => confirm({
  title: "Add partitions",
  text: [strong(full), ` has ${plural(partitions, "partition")}, and none can be removed later. Keys move to other `,
    "partitions, so a new message can overtake older ones with its key."],
  fields: field("Partitions in all", { name: "all", type: "number", min: partitions + 1, max: 10_000, value: partitions + 1 }),
  verb: "Add",
  run: ({ all }) => change("POST", `${topicPath(full)}/partitions`, Number(all), `${full} has ${all} partitions`),
});

const STARTS = [["latest", "New messages"], ["earliest", "The earliest stored message"]];
const KINDS = [["STREAM", "Stream consumers"], ["QUEUE", "Queue consumers"]];

export const createSubscription = ({ full, scalable }) => confirm({
  title: "Create subscription",
  text: [strong(full), " will keep every message", scalable && ", from the earliest stored one on,",
    " until this subscription has acknowledged it."],
  fields: [field("Name", { name: "name" }), scalable ? choice("type", "For", KINDS) : choice("start", "Start at", STARTS)],
  verb: "Create",
  async run({ name: typed, start, type }) {
    const name = typed.trim();
    if (!name) throw new Error("A subscription needs a name.");
    await request(subscriptionPath(full, name) + (scalable ? `?type=${type}` : ""), { method: "PUT", body: start });
    const { discarded: backlog } = await forecast(full, name, { skip: "all" });
    announce(`Created ${name} with a backlog of ${inWords(backlog)}`);
  },
});

/** The messages that the consumers of a topic hold, in words. */
async function unacknowledged({ full, partitions }, signal) {
  const stats = await get(`${topicPath(full)}/${partitions ? "partitioned-stats" : "stats"}`, { perPartition: false }, signal)
    .catch(() => null);
  if (!stats) return "an unknown number of unacknowledged messages";
  const rows = Object.values(stats.subscriptions);
  const isRough = rows.some((row) => row.unackedEstimated);
  return `${isRough ? "≈\xa0" : ""}${plural(sum(rows, "unackedMessages"), "unacknowledged message")}`;
}

export const unload = (topic) => confirm({
  title: "Unload topic",
  text: ["All clients of ", strong(topic.full), " reconnect."],
  preview: { text: async (_, signal) => `This delivers ${await unacknowledged(topic, signal)} again.` },
  verb: "Unload",
  danger: true,
  async run() {
    const held = await unacknowledged(topic);
    await change("PUT", `${topicPath(topic.full)}/unload`, undefined, `Unloaded ${topic.full} with ${held}`);
  },
});

const abortTransaction = ({ id, role }) => confirm({
  title: "Abort transaction",
  text: [
    "Transaction ", strong(id), role && [" of role ", strong(role)], " ends on all its topics. Nobody receives its ",
    "messages, those that it has acknowledged stay in their backlogs, and its commit fails. ",
    "The broker does not know the number of its messages.",
  ],
  verb: "Abort",
  danger: true,
  async run() {
    const numbers = id.match(/\d+/g).join("/");
    await request(`transactions/abortTransaction/${numbers}`, { method: "POST", base: "admin/v3" });
    announce(`Aborted transaction ${id}`);
  },
});

/** The button of a finding that names a transaction. Only a super user may abort one. */
export const abortButton = ({ transaction }) => transaction && access.superUser &&
  rowButton("Abort", `transaction ${transaction.id}`, () => abortTransaction(transaction));

/** The preview of a dialog whose values give a move of the cursor, or false while they are incomplete. */
const previewOf = (topic, subscription, moveOf, isReset) => ({
  of: moveOf,
  text: async (move, signal) => forecastText(await forecast(topic, subscription, move, signal), isReset),
});

export const deleteSubscription = ({ full, partitions, scalable }, { name, consumers }) => confirm({
  title: "Delete subscription",
  text: [
    "This deletes ", target(full, name), partitions > 0 && " on every partition", scalable && " on every segment",
    ", with its backlog. Messages that no other subscription and no retention keeps are lost.",
    scalable && consumers.length > 0 && " Its consumers are disconnected, and may create it again.",
  ],
  fields: !scalable && consumers.length > 0 && [
    checkbox(`Disconnect its ${plural(consumers.length, "consumer")}`, "force"),
    h("p.note", null, "A consumer that reconnects may create the subscription again."),
  ],
  preview: previewOf(full, name, () => ({ skip: "all" })),
  verb: "Delete",
  danger: true,
  async run({ force }) {
    const { discarded, hasConsumers } = await forecast(full, name, { skip: "all" });
    const lost = inWords(hasConsumers && discarded.messages ? roughly(discarded) : discarded);
    await change("DELETE", `${subscriptionPath(full, name)}?force=${!!force}`, undefined, `Deleted ${name} with a backlog of ${lost}`);
  },
});

function skipMove({ what = "all", count, age }) {
  if (what === "all") return { skip: "all" };
  const number = Number(count ?? age);
  return Number.isInteger(number) && number > 0 && (what === "some" ? { skip: number } : { olderThan: 60 * number });
}

// A number of entries and a message ID have a meaning only within one partition.
export const skip = ({ full, partitions, scalable }, { name }) => confirm({
  title: "Skip messages",
  text: [scalable ? "The whole backlog counts" : "Skipped messages count", " as acknowledged: ", target(full, name),
    ` will not receive ${scalable ? "it" : "them"}.`],
  fields: !scalable && choice("what", "Skip", [
    !partitions && ["some", "The oldest entries",
      field("Number of entries (a batch is one)", { name: "count", type: "number", min: 1, max: INT_MAX, value: 1 })],
    ["old", "Messages above an age", field("Age in minutes", { name: "age", type: "number", min: 1, max: 1e7 })],
    ["all", "The whole backlog"],
  ]),
  preview: previewOf(full, name, skipMove),
  verb: "Skip",
  danger: true,
  async run(values) {
    const move = skipMove(values);
    const all = scalable ? "skip-all" : "skip_all";
    const action = move.olderThan ? `expireMessages/${move.olderThan}` : move.skip === "all" ? all : `skip/${move.skip}`;
    const { discarded } =
      await measured(full, name, move, () => request(`${subscriptionPath(full, name)}/${action}`, { method: "POST" }));
    announce(isNone(discarded) ? `Nothing to skip in ${name}` : `Skipped ${inWords(discarded)} of ${name}`);
  },
});

function resetMove({ to, time, id }) {
  if (to === "id") return new RegExp(`^${MESSAGE_ID}$`).test(id) && { resetId: id.trim() };
  const resetTime = to === "time" ? Math.max(0, Date.parse(time)) : 0;
  return !Number.isNaN(resetTime) && { resetTime };
}

/** The path below a subscription, and the body, of the request that makes a move. */
function resetRequest({ partitions, scalable }, { resetTime, resetId }) {
  if (scalable) return [`seek?timestamp=${resetTime}`];
  if (!resetId) return resetTime || partitions ? [`resetcursor/${resetTime}`] : ["resetcursor", "earliest"];
  const [ledgerId, entryId, batchIndex] = resetId.split(":").map(Number);
  return ["resetcursor", { ledgerId, entryId, batchIndex }];
}

export const reset = (topic, { name }) => confirm({
  title: "Reset cursor",
  text: ["The consumers of ", target(topic.full, name), " reconnect and receive everything from the new ",
    "position on. Messages before it count as acknowledged."],
  fields: choice("to", "Move to", [
    ["earliest", "The earliest stored message"],
    ["time", "A publish time", field("Local time", { name: "time", type: "datetime-local", step: 1 })],
    !topic.partitions && !topic.scalable && ["id", "A message",
      field("Message ID (ledger:entry, in a batch ledger:entry:index)", { name: "id", pattern: MESSAGE_ID })],
  ]),
  preview: previewOf(topic.full, name, resetMove, true),
  verb: "Reset",
  danger: true,
  async run(values) {
    const move = resetMove(values);
    const [rest, body] = resetRequest(topic, move);
    const { discarded, replayed } = await measured(topic.full, name, move,
      () => request(`${subscriptionPath(topic.full, name)}/${rest}`, { method: "POST", body }));
    announce(`Moved the cursor of ${name}: ${inWords(discarded)} discarded, ${inWords(replayed)} to be delivered again`);
  },
});
