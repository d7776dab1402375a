// Changes of namespaces, topics and subscriptions. Each action says what it will do and waits for a confirmation.

import { namespacePath, request, subscriptionPath, topicPath } from "./api.js";
import { backlogWords } from "./backlog.js";
import { checkbox, choice, confirm, field, toast } from "./dialog.js";
import { h } from "./dom.js";
import { parseTopic, plural } from "./format.js";
import { access } from "./session.js";
import { href, rowButton } from "./widgets.js";

const INT_MAX = 2 ** 31 - 1;
const MESSAGE_ID = "\\d{1,15}:\\d{1,15}(:\\d{1,9})?";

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
    await change("PUT", namespacePath(full), undefined, `Created ${full}`);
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
    const { full, scalable } = parseTopic(name.includes("/") ? name.trim() : `${namespace}/${name.trim()}`);
    const count = Number(partitions) || undefined;
    const [rest, body] = scalable ? [`?numInitialSegments=${count ?? 1}`] : [count ? "/partitions" : "", count];
    await change("PUT", topicPath(full) + rest, body, `Created ${full}`);
    location.hash = href("topic", { name: full });
  },
});

/** Deletes what the view is about, and goes to another `address`. */
async function remove(path, name, address) {
  await request(path, { method: "DELETE" });
  toast(`Deleted ${name}`);
  location.hash = address;
}

export const deleteNamespace = (namespace) => confirm({
  title: "Delete namespace",
  text: ["This deletes ", strong(namespace), " with its policies and permissions. Its topics must be deleted first."],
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
  verb: "Delete",
  danger: true,
  run({ name, force }) {
    if (name.trim() !== local.trim()) throw new Error("That is not the name of this topic.");
    const path = `${topicPath(full)}${partitions ? "/partitions" : ""}?force=${!!force}`;
    return remove(path, full, href("namespace", { name: namespace }));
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

export const createSubscription = (topic) => confirm({
  title: "Create subscription",
  text: [strong(topic), " will keep every message until this subscription has acknowledged it."],
  fields: [
    field("Name", { name: "name" }),
    choice("start", "Start at", [["latest", "New messages"], ["earliest", "The earliest stored message"]]),
  ],
  verb: "Create",
  run: ({ name, start }) => change("PUT", subscriptionPath(topic, name), start, `Created ${name}`),
});

export const unload = (topic) => confirm({
  title: "Unload topic",
  text: ["All clients of ", strong(topic), " reconnect, and unacknowledged messages are delivered again."],
  verb: "Unload",
  danger: true,
  run: () => change("PUT", `${topicPath(topic)}/unload`, undefined, `Unloaded ${topic}`),
});

const abortTransaction = ({ id, role }) => confirm({
  title: "Abort transaction",
  text: [
    "Transaction ", strong(id), role && [" of role ", strong(role)], " ends on all its topics. Nobody receives its ",
    "messages, those that it has acknowledged stay in their backlogs, and its commit fails.",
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

export const deleteSubscription = ({ full, partitions }, { name, consumers, ...backlog }) => confirm({
  title: "Delete subscription",
  text: [
    "This deletes ", target(full, name), partitions > 0 && " on every partition", ", with its backlog of ",
    backlogWords(backlog), ". Messages that no other subscription and no retention keeps are lost.",
  ],
  fields: consumers.length > 0 && [
    checkbox(`Disconnect its ${plural(consumers.length, "consumer")}`, "force"),
    h("p.note", null, "A consumer that reconnects may create the subscription again."),
  ],
  verb: "Delete",
  danger: true,
  run: ({ force }) =>
    change("DELETE", `${subscriptionPath(full, name)}?force=${!!force}`, undefined, `Deleted ${name}`),
});

// A number of entries and a message ID have a meaning only within one partition.
export const skip = ({ full, partitions }, { name, ...backlog }) => confirm({
  title: "Skip messages",
  text: ["Skipped messages count as acknowledged: ", target(full, name), " will not receive them."],
  fields: choice("what", "Skip", [
    !partitions && ["some", "The oldest entries",
      field("Number of entries (a batch is one)", { name: "count", type: "number", min: 1, max: INT_MAX, value: 1 })],
    ["old", "Messages above an age", field("Age in minutes", { name: "age", type: "number", min: 1, max: 1e7 })],
    ["all", `The whole backlog (now ${backlogWords(backlog)})`],
  ]),
  verb: "Skip",
  danger: true,
  run({ what, count, age }) {
    const action = { some: `skip/${Number(count)}`, old: `expireMessages/${60 * age}`, all: "skip_all" }[what];
    return change("POST", `${subscriptionPath(full, name)}/${action}`, undefined, `Skipped messages of ${name}`);
  },
});

export const reset = ({ full, partitions }, { name }) => confirm({
  title: "Reset cursor",
  text: ["The consumers of ", target(full, name), " reconnect and receive everything from the new ",
    "position on. Messages before it count as acknowledged."],
  fields: choice("to", "Move to", [
    ["earliest", "The earliest stored message"],
    ["time", "A publish time", field("Local time", { name: "time", type: "datetime-local", step: 1 })],
    !partitions && ["id", "A message",
      field("Message ID (ledger:entry, in a batch ledger:entry:index)", { name: "id", pattern: MESSAGE_ID })],
  ]),
  verb: "Reset",
  danger: true,
  run({ to, time, id = "" }) {
    const path = `${subscriptionPath(full, name)}/resetcursor`;
    const done = `Moved the cursor of ${name}`;
    if (time || partitions) return change("POST", `${path}/${time ? Date.parse(time) : 0}`, undefined, done);
    const [ledgerId, entryId, batchIndex] = id.split(":").map(Number);
    return change("POST", path, to === "id" ? { ledgerId, entryId, batchIndex } : to, done);
  },
});
