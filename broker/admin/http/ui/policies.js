// The common policies of a topic or a namespace: what is in force, where it is set, and forms that change it.

import { change, strong } from "./actions.js";
import { get, namespacePath, topicPath } from "./api.js";
import { forecast, inWords, isNone } from "./counts.js";
import { choice, confirm, field, menu } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, count, exactSize, parseSize, parseTopic, plural } from "./format.js";
import { card, href, rowButton, table } from "./widgets.js";

const LEVELS = ["topic", "namespace", "broker"];

/** A time in the largest unit that it is a multiple of. */
function span(seconds) {
  const units = [[86_400, "day"], [3600, "hour"], [60, "minute"], [1, "second"]];
  const [size, unit] = units.find(([size]) => seconds % size === 0);
  return plural(seconds / size, unit);
}

// An input is `[field of the policy's object, label, least number or options, whether it is a size]`. A plain value has
// the field "value".
const SIZE = true;

const limit = (label) => ({
  show: (value) => (value > 0 ? count(value) : "No limit"),
  inputs: [["value", `${label} (0: no limit)`, 0]],
});

const rate = (kind) => ({
  show(value) {
    const [messages, size] = ["Msg", "Byte"].map((unit) => value[`${kind}ThrottlingRateIn${unit}`]);
    const limits = [messages > 0 && plural(messages, "message"), size > 0 && bytes(size)].filter(Boolean).join(" and ");
    const period = span(Math.max(1, value.ratePeriodInSecond ?? 1)).replace(/^1 /, "");
    const relative = value.relativeToPublishRate ? " above the publish rate" : "";
    return limits ? `${limits} per ${period}${relative}` : "No limit";
  },
  inputs: [
    [`${kind}ThrottlingRateInMsg`, "Messages (-1: no limit)", -1],
    [`${kind}ThrottlingRateInByte`, "Size, such as 10 MiB (-1: no limit)", -1, SIZE],
    ...(kind === "dispatch" ? [["ratePeriodInSecond", "Period in seconds", 1]] : []),
  ],
  help: kind === "dispatch" ? "Each partition has this rate." : "Each partition has this rate, per second.",
});

const AT_QUOTA = {
  producer_request_hold: "producers wait",
  producer_exception: "producers get an error",
  consumer_backlog_eviction: "the oldest messages are dropped",
};

/** A value below `least` means no limit. */
const quota = (key, member, label, format, least) => ({
  key,
  help: "Dropping the oldest messages discards what is beyond the quota. Their number is not known in advance.",
  path: `backlogQuota?backlogQuotaType=${key}`,
  show: (value) => (value[member] >= least ? `${format(value[member])}, then ${AT_QUOTA[value.policy]}` : "No limit"),
  inputs: [[member, `${label} (-1: no limit)`, -1, format === bytes], ["policy", "At the limit", Object.entries(AT_QUOTA)]],
  // A stored quota also has an older name for its size, and a limit of the other type.
  replaces: true,
});

const INACTIVE = {
  delete_when_no_subscriptions: "the topic has no subscriptions",
  delete_when_subscriptions_caught_up: "the topic has no backlog",
};
const STRATEGIES = [
  "FULL", "BACKWARD", "FORWARD", "FULL_TRANSITIVE", "BACKWARD_TRANSITIVE", "FORWARD_TRANSITIVE", "ALWAYS_COMPATIBLE",
  "ALWAYS_INCOMPATIBLE",
];
const SWITCH = [[true, "On"], [false, "Off"]];

/** The preview of a TTL. `inherited` is the TTL that applies without an own one. */
const expiry = (topic, inherited) => ({
  of: ({ source, value }) => {
    const seconds = source === "inherited" ? inherited : Number(value);
    return Number.isInteger(seconds) && seconds > 0 && { olderThan: seconds };
  },
  async text(move, signal) {
    if (!topic) return "The number of messages that this discards is known only for a single topic.";
    const { discarded } = await forecast(topic, null, move, signal);
    return isNone(discarded) ? "No message in a backlog is that old yet."
      : `This discards ${inWords(discarded)} at the next check, counted once for each subscription.`;
  },
});

/** `key` is the path of a topic's policy in Pulsar's API. `path` and `inNamespace` replace it where they differ. */
const GROUPS = {
  Storage: [{
    label: "Retention",
    key: "retention",
    help: "Acknowledged messages stay until one of the two limits is reached. Those beyond it are deleted; " +
      "their number is not known in advance.",
    show: ({ retentionTimeInMinutes: time, retentionSizeInMB: size }) => (!time || !size ? "None"
      : [time > 0 && span(60 * time), size > 0 && bytes(size * 2 ** 20)].filter(Boolean).join(" or ") || "For ever"),
    inputs: [["retentionTimeInMinutes", "Minutes (-1: no limit)", -1], ["retentionSizeInMB", "MiB (-1: no limit)", -1]],
  }, {
    label: "Message TTL",
    key: "messageTTL",
    help: "Older messages count as acknowledged, even if no consumer has received them.",
    show: (value) => (value > 0 ? span(value) : "None"),
    preview: expiry,
    inputs: [["value", "Seconds (0: none)", 0]],
  },
  { label: "Backlog quota by size", ...quota("destination_storage", "limitSize", "Size, such as 10 GiB", bytes, 0) },
  { label: "Backlog quota by age", ...quota("message_age", "limitTime", "Seconds", span, 1) },
  {
    label: "Compaction",
    key: "compactionThreshold",
    namespaceMethod: "PUT",
    show: (value) => (value > 0 ? `After ${bytes(value)}` : "On request only"),
    inputs: [["value", "Size of the new messages that start it, such as 100 MiB (0: never)", 0, SIZE]],
  }, {
    label: "Deletion of inactive topics",
    key: "inactiveTopicPolicies",
    show: ({ deleteWhileInactive, maxInactiveDurationSeconds: after, inactiveTopicDeleteMode: mode }) =>
      (deleteWhileInactive ? `After ${after > 0 ? span(after) : "any time"} without clients, if ${
        INACTIVE[mode] ?? INACTIVE.delete_when_no_subscriptions}` : "Off"),
    inputs: [
      ["deleteWhileInactive", "Deletion", SWITCH],
      ["maxInactiveDurationSeconds", "Seconds without clients", 1],
      ["inactiveTopicDeleteMode", "Only if", Object.entries(INACTIVE)],
    ],
  }],
  Publishing: [
    { label: "Publish rate", key: "publishRate", ...rate("publish") },
    { label: "Producers", key: "maxProducers", inNamespace: "maxProducersPerTopic", ...limit("Producers of a topic") },
    {
      label: "Deduplication",
      key: "deduplicationEnabled",
      inNamespace: "deduplication",
      show: (value) => (value ? "On" : "Off"),
      inputs: [["value", "Deduplication", SWITCH]],
    }, {
      label: "Schema compatibility",
      key: "schemaCompatibilityStrategy",
      method: "PUT",
      show: String,
      inputs: [["value", "Strategy", STRATEGIES.map((name) => [name, name])]],
    },
  ],
  Delivery: [
    { label: "Dispatch rate of the topic", key: "dispatchRate", ...rate("dispatch") },
    { label: "Dispatch rate of a subscription", key: "subscriptionDispatchRate", ...rate("dispatch") },
    { label: "Consumers", key: "maxConsumers", inNamespace: "maxConsumersPerTopic", ...limit("Consumers of a topic") },
    {
      label: "Unacknowledged per consumer",
      key: "maxUnackedMessagesOnConsumer",
      inNamespace: "maxUnackedMessagesPerConsumer",
      ...limit("Messages"),
    }, {
      label: "Unacknowledged per subscription",
      key: "maxUnackedMessagesOnSubscription",
      inNamespace: "maxUnackedMessagesPerSubscription",
      ...limit("Messages"),
    }, {
      label: "Deletion of unused subscriptions",
      key: "subscriptionExpirationTime",
      help: "A subscription is deleted with its backlog. The number of those messages is not known in advance.",
      show: (value) => (value > 0 ? `After ${span(60 * value)}` : "Off"),
      inputs: [["value", "Minutes without a consumer (0: never)", 0]],
    },
  ],
};

/** The first level from `from` on that sets a policy. */
const sourceOf = (levels, from) => LEVELS.slice(LEVELS.indexOf(from)).find((level) => levels[level] !== null);
const pathOf = (level, subject) => (level === "topic" ? topicPath : namespacePath)(subject);

/** `level` is "topic" or "namespace", and `subject` its name. A scalable topic also gives its own name, `counted`. */
export function policies(level, subject, counted) {
  const setBy = (source) => {
    if (source === level) return h("span.badge.own", null, `this ${level}`);
    if (source === "broker") return h("span.note", null, "the broker's settings");
    const address = href("namespace", { name: parseTopic(subject).namespace, tab: "policies" });
    return h("a", { href: address }, "the namespace");
  };
  const inForce = (row) => h(row.source === "broker" ? "span" : "strong", null, row.show(row.value));
  const actions = (row) => h("div.buttons", null, rowButton("Change", row.label, () => edit(level, subject, row, counted)));
  const columns = [
    { label: "Policy", text: true, cell: (row) => row.label },
    { label: "In force", text: true, cell: inForce },
    { label: "Set by", text: true, cell: (row) => setBy(row.source) },
    { label: "Actions", cell: actions },
  ];
  const row = (policy, levels) => {
    const source = sourceOf(levels, level);
    return { ...policy, levels, source, value: levels[source] };
  };
  return {
    load: (signal) => get(`${pathOf(level, subject)}/policyLevels`, {}, signal),
    draw: (all) => Object.entries(GROUPS).map(([title, list]) => card(title, null,
      h("div.policies", null, table(columns, list.map((policy) => row(policy, all[policy.key])))))),
  };
}

function control([name, label, kind, isSize], value) {
  if (Array.isArray(kind)) return menu(label, name, kind.map(([value, text]) => [`${value}`, text]), `${value}`);
  return field(label, isSize ? { name, value: exactSize(value ?? kind) } : { name, type: "number", min: kind, value });
}

/** The value of an input whose control has the `text`. */
function entry([, , kind, isSize], text) {
  if (Array.isArray(kind)) return kind.find(([value]) => `${value}` === text)[0];
  const number = isSize ? parseSize(text) : Number(text);
  if (number < kind) throw new Error(`“${text}” is less than ${kind}.`);
  return number;
}

function edit(level, subject, policy, counted) {
  const { label, key, levels, inputs, value } = policy;
  const before = typeof value === "object" ? value : { value };
  const fields = inputs.map((input) => control(input, before[input[0]]));
  const above = sourceOf(levels, LEVELS[LEVELS.indexOf(level) + 1]);
  // Partitions have the policies of their topic.
  const owner = level === "topic" ? parseTopic(subject).base : subject;
  const path = `${pathOf(level, owner)}/${(level === "namespace" && policy.inNamespace) || policy.path || key}`;
  const method = (level === "namespace" && policy.namespaceMethod) || policy.method || "POST";
  return confirm({
    title: label,
    text: [`This changes the ${level} `, strong(owner), ". ", policy.help],
    fields: policy.source !== level ? fields : choice("source", "Use", [
      ["own", "Its own value", fields],
      ["inherited", `The value of the ${above}: ${policy.show(levels[above])}`],
    ]),
    preview: policy.preview?.(level === "topic" && (counted ?? owner), levels[above]),
    verb: "Save",
    run(values) {
      const done = `Changed: ${label}`;
      if (values.source === "inherited") {
        // A namespace's strategy has no DELETE.
        const isStrategy = level === "namespace" && key === "schemaCompatibilityStrategy";
        return isStrategy ? change("PUT", path, "UNDEFINED", done) : change("DELETE", path, undefined, done);
      }
      const entered = Object.fromEntries(inputs.map((input) => [input[0], entry(input, values[input[0]])]));
      const body = entered.value ?? (policy.replaces ? entered : { ...before, ...entered });
      // Pulsar's API takes these two policies of a topic in the query.
      const inQuery = level === "topic" && ["messageTTL", "subscriptionExpirationTime"].includes(key);
      return inQuery ? change(method, `${path}?${key}=${body}`, undefined, done) : change(method, path, body, done);
    },
  });
}
