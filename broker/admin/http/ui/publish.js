// Publishes a test message by Pulsar's REST API, with the schema that the topic has.

import { announce, strong } from "./actions.js";
import { absentIf, get, request, schemaPath, topicPath } from "./api.js";
import { confirm, field, textField, toast } from "./dialog.js";
import { h } from "./dom.js";
import { indent } from "./payload.js";
import { loadSchema } from "./schemas.js";

const MOMENT = "as in 2030-05-17T12:00:00Z";
const FORMS = {
  AVRO: "as JSON",
  JSON: "as JSON",
  PROTOBUF: "as JSON",
  PROTOBUF_NATIVE: "as JSON",
  BOOLEAN: "true or false",
  DATE: MOMENT,
  TIME: MOMENT,
  TIMESTAMP: MOMENT,
  INSTANT: MOMENT,
  LOCAL_DATE: "as in 2030-05-17",
  LOCAL_TIME: "as in 12:00:00",
  LOCAL_DATE_TIME: "as in 2030-05-17T12:00:00",
};

/** The latest schema, with the `valueType` and a `sample` to begin with; null if there is none. */
async function describeSchema(topic) {
  const schema = await loadSchema(topic);
  return schema && { ...schema, ...await get(`${schemaPath(topic)}/fields`, { version: schema.version }) };
}

/** The partition that the Java client chooses for a key by default: by `String.hashCode`, without its sign. */
function partitionOf(key, partitions) {
  const hash = key.split("").reduce((hash, unit) => (31 * hash + unit.charCodeAt(0)) | 0, 0);
  return (hash & 0x7fff_ffff) % partitions;
}

function parseProperties(text) {
  return Object.fromEntries(text.split(/\r?\n/).filter((line) => line.trim()).map((line) => {
    const [, name, value] = /^([^=]+)=(.*)$/s.exec(line) ?? [];
    if (!name?.trim()) throw new Error(`A property is written name=value, but this line is “${line}”.`);
    return [name.trim(), value.trim()];
  }));
}

async function send({ full, partitions }, schema, { key, partition, payload, properties }) {
  key = key.trim();
  const message = { payload, key: key || undefined, properties: parseProperties(properties) };
  // By default the request would give the topic the schema STRING, and so lock out producers with any other.
  const body = { messages: [message], schemaVersion: schema?.version, schemaless: !schema, asShown: true };
  const index = partitions > 0 ? Number(partition || partitionOf(key, partitions)) : null;
  const path = topicPath(full) + (index === null ? "" : `/partitions/${index}`);
  const response = await request(path, { method: "POST", base: "topics", body });
  // A message that was not stored is reported in a successful response.
  const { messagePublishResults: [{ errorCode, errorMsg, messageId }] } = await response.json();
  if (errorCode) throw new Error(errorMsg);
  const id = full.startsWith("persistent:") ? ` ${messageId.split(":", 2).join(":")}` : "";
  announce(`Published the message${id}${index === null ? "" : ` to partition ${index}`}`);
}

export function publish(topic) {
  // A role that may only produce cannot list subscriptions.
  const subscriptions = get(`${topicPath(topic.full)}/subscriptions`).catch(absentIf(401, 403));
  Promise.all([describeSchema(topic.full), subscriptions])
    .then((loaded) => ask(topic, ...loaded), (error) => toast(error.message));
}

function ask(topic, schema, subscriptions) {
  const { full, partitions } = topic;
  const [type, sample] = [schema?.valueType ?? schema?.type, indent(schema?.sample ?? "")];
  const form = schema ? `${FORMS[type] ?? type}; schema version ${schema.version}` : "text";
  return confirm({
    title: "Publish a message",
    text: subscriptions?.length === 0
      ? [strong(full), " has no subscription, so only a retention policy would keep the message."]
      : ["The consumers of ", strong(full), " will receive it like any other message."],
    fields: [
      textField(`Value (${form})`, { name: "payload", rows: 8, autofocus: true }, sample),
      h("div.inline", null,
        field("Key", { name: "key", required: false, placeholder: "none" }),
        partitions > 0 && field("Partition", {
          name: "partition", type: "number", min: 0, max: partitions - 1, required: false, placeholder: "by the key",
        })),
      textField("Properties, one name=value on each line", { name: "properties", rows: 2 }),
    ],
    verb: "Publish",
    run: (values) => send(topic, schema, values),
  });
}
