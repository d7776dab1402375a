// Turns payloads into text, by their schema if they have one. Records become JSON text, never objects, so that 64-bit
// numbers keep their digits and fields their order.

import { decodeAvro } from "./avro.js";
import { decodeProtobuf, describedByInfo, describedBySet } from "./protobuf.js";

/** Bytes of a payload that a hex dump has, and that its summary has. */
const HEX_BYTES = 4096;
const SUMMARY_BYTES = 32;
/** Bytes that the broker sends of a message that is opened. */
const OPENED_BYTES = 1 << 20;
/** Levels of JSON that are indented. */
const INDENT_LEVELS = 32;

export const fromBase64 = (text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
const hex = (value, digits = 2) => value.toString(16).padStart(digits, "0");

/** A decoder of a type that has `size` bytes. */
const fixed = (size, read) => (bytes) => {
  if (bytes.length !== size) throw new RangeError(`it has ${bytes.length} bytes instead of ${size}`);
  return String(read(new DataView(bytes.buffer, bytes.byteOffset, size)));
};
const iso = (ms) => new Date(Number(ms)).toISOString();
const moment = fixed(8, (view) => iso(view.getBigInt64(0)));
const day = (view) => iso(view.getBigInt64(0) * 86_400_000n).split("T")[0];
const timeOfDay = (view, at) => iso(view.getBigInt64(at) / 1_000_000n).slice(11, -1);

function text(bytes, { properties }, isCut) {
  return new TextDecoder(properties?.__charset ?? "utf-8", { fatal: true }).decode(bytes, { stream: isCut });
}

/** Whether the broker finds the text of such messages in their stored bytes. */
export const isStoredAsText = (schema) => (["STRING", "JSON"].includes(schema?.type)
  ? /^utf-?8$/i.test(schema.properties?.__charset ?? "utf-8")
  : schema?.type !== "KEY_VALUE" && !Object.hasOwn(DECODERS, schema?.type));

/** JSON without the escapes that it does not need. Characters that would be invisible keep theirs. */
function unescaped(json) {
  if (!/^\s*[[{"]/.test(json)) return json;
  return json.replace(/\\(?:u[dD][89abAB][\da-fA-F]{2}\\u[dD][c-fC-F][\da-fA-F]{2}|u[\da-fA-F]{4}|[\\/])/g, (escape) => {
    const character = JSON.parse(`"${escape}"`);
    return /[\p{C}"\\]/u.test(character) ? escape : character;
  });
}

const DECODERS = {
  STRING: text,
  JSON: text,
  BOOLEAN: fixed(1, (view) => view.getInt8(0) !== 0),
  INT8: fixed(1, (view) => view.getInt8(0)),
  INT16: fixed(2, (view) => view.getInt16(0)),
  INT32: fixed(4, (view) => view.getInt32(0)),
  INT64: fixed(8, (view) => view.getBigInt64(0)),
  FLOAT: fixed(4, (view) => Number(view.getFloat32(0).toPrecision(7))),
  DOUBLE: fixed(8, (view) => view.getFloat64(0)),
  DATE: moment,
  TIME: moment,
  TIMESTAMP: moment,
  INSTANT: fixed(12, (view) => iso(view.getBigInt64(0) * 1000n + BigInt(Math.floor(view.getInt32(8) / 1e6)))),
  LOCAL_DATE: fixed(8, day),
  LOCAL_TIME: fixed(8, (view) => timeOfDay(view, 0)),
  LOCAL_DATE_TIME: fixed(16, (view) => `${day(view)}T${timeOfDay(view, 8)}`),
  AVRO: (bytes, schema) => decodeAvro(bytes, (schema.parsed ??= JSON.parse(schema.data))),
  PROTOBUF: (bytes, schema) => decodeProtobuf(bytes, (schema.parsed ??= describedByInfo(schema.properties))),
  PROTOBUF_NATIVE(bytes, schema) {
    const describe = ({ fileDescriptorSet, rootMessageTypeName }) =>
      describedBySet(fromBase64(fileDescriptorSet), rootMessageTypeName);
    return decodeProtobuf(bytes, (schema.parsed ??= describe(JSON.parse(schema.data))));
  },
};

/** The schemas of the key and of the value in a KEY_VALUE schema. */
function split({ data, properties }) {
  const definitions = JSON.parse(data);
  return ["key", "value"].map((role) => ({
    type: properties[`${role}.schema.type`],
    data: JSON.stringify(definitions[role]),
    properties: JSON.parse(properties[`${role}.schema.properties`] ?? "{}"),
  }));
}

/** The key and the value in a payload that has both, each after its length. A length of -1 means none. */
function splitInline(bytes) {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  let at = 0;
  return [0, 1].map(() => {
    const length = view.getInt32(at);
    at += 4;
    return length < 0 ? null : bytes.subarray(at, (at += length));
  });
}

/** Null unless the bytes are printable UTF-8. If they are cut, they may end in the middle of a character. */
function printable(bytes, isCut) {
  try {
    const decoded = text(bytes, {}, isCut);
    return /[\0-\x08\x0b\x0c\x0e-\x1f]/.test(decoded) ? null : decoded;
  } catch {
    return null;
  }
}

function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const line = [...bytes.subarray(at, at + 16)];
    const ascii = line.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "."));
    lines.push(`${hex(at, 4)}  ${line.map((byte) => hex(byte)).join(" ").padEnd(47)}  ${ascii.join("")}`);
  }
  return lines.join("\n");
}

/** A `summary` of the bytes, and if they are no text a function for their `hex` dump. `omitted` bytes are not shown. */
function decode(bytes, schema, isCut) {
  if (bytes === null) return { summary: "null" };
  if (Object.hasOwn(DECODERS, schema?.type)) return { summary: DECODERS[schema.type](bytes, schema, isCut) };
  const summary = printable(bytes, isCut);
  if (summary !== null) return { summary };
  const start = [...bytes.subarray(0, SUMMARY_BYTES)].map((byte) => hex(byte)).join(" ");
  return {
    summary: bytes.length > SUMMARY_BYTES ? `${start} …` : start,
    hex: () => hexDump(bytes.subarray(0, HEX_BYTES)),
    omitted: Math.max(0, bytes.length - HEX_BYTES),
  };
}

/** The value of a message of the broker's search, and its `keyText`. What does not fit its schema is shown raw. */
export function decodeMessage({ payload, size, key, keyIsBase64, problem }, schema) {
  const bytes = payload === null ? null : fromBase64(payload);
  const fetched = bytes?.length ?? size;
  const isCut = fetched < size;
  const keyBytes = () => (keyIsBase64 ? fromBase64(key) : new TextEncoder().encode(key));
  let [keyText, value] = [key];
  try {
    if (key !== null && keyIsBase64) keyText = printable(keyBytes()) ?? key;
    if (problem) value = decode(bytes, null, isCut);
    else if (schema?.type === "KEY_VALUE") {
      const [keySchema, valueSchema] = (schema.parsed ??= split(schema));
      const isSeparate = schema.properties["kv.encoding.type"] === "SEPARATED";
      const parts = isSeparate || !bytes ? [key === null ? null : keyBytes(), bytes] : splitInline(bytes);
      if (parts[0]) keyText = decode(parts[0], keySchema, false).summary;
      value = decode(parts[1], valueSchema, isCut);
    } else value = decode(bytes, schema, isCut);
  } catch (error) {
    if (!isCut) problem = `the message does not fit its schema: ${error.message}`;
    else if (size > OPENED_BYTES) problem = "the message is too long to be decoded here";
    else problem = "the message is long. Open it to see it decoded";
    value = decode(bytes, null, isCut);
  }
  const label = schema && `${schema.type}, version ${schema.version}`;
  const summary = unescaped(value.summary);
  const contains = (text) => (!value.hex && summary.includes(text)) ||
    (bytes !== null && new TextDecoder().decode(bytes).includes(text));
  return { ...value, summary, contains, keyText, problem, fetched, shown: fetched - (value.omitted ?? 0), schema: label };
}

/** Indents a JSON object or array without changing any of its values. Any other text stays as it is. */
export function indent(json) {
  try {
    if (typeof JSON.parse(json) !== "object") return json;
  } catch {
    return json;
  }
  let depth = 0;
  const line = (change) => `\n${"  ".repeat(Math.min(INDENT_LEVELS, (depth += change)))}`;
  return json.trim().replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[[{]\s*[\]}]|[[\]{},:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + line(1);
    if (token === "}" || token === "]") return line(-1) + token;
    if (token === ",") return token + line(0);
    return token === ":" ? ": " : token.trim();
  });
}
