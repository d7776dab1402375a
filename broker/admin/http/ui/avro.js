// Avro's binary encoding (Avro specification, "Binary Encoding") as JSON text, and a sample value of a schema.

import { Reader, hexString, utf8 } from "./bytes.js";

/** Characters of text for each byte of a payload. Values such as null take no bytes, so the payload is no bound. */
const TEXT_PER_BYTE = 200;
const TEXT_LEAST = 100_000;
const DEPTH_MAX = 100;
/** Values that a sample has at most. */
const SAMPLE_VALUES = 1000;
const NAMED = ["record", "error", "enum", "fixed"];
/** Milliseconds of one unit of each logical type that is shown as a time. */
const TIME_UNITS = new Map([["date", 86_400_000], ["timestamp-millis", 1], ["timestamp-micros", 1e-3]]);

const resolved = new WeakMap();

/** A definition whose types are all objects with a `type`, and whose names are replaced by what they refer to. */
function resolve(definition) {
  const names = new Map();
  const qualify = (name, space) => (name.includes(".") || !space ? name : `${space}.${name}`);
  function walk(node, space) {
    if (typeof node === "string") return names.get(qualify(node, space)) ?? names.get(node) ?? { type: node };
    if (Array.isArray(node)) return { type: "union", branches: node.map((branch) => walk(branch, space)) };
    if (node.type === "array") return { type: "array", items: walk(node.items, space) };
    if (node.type === "map") return { type: "map", values: walk(node.values, space) };
    const isLogical = node.logicalType && typeof node.type === "string";
    if (!NAMED.includes(node.type)) return isLogical ? node : walk(node.type, space);
    const own = { ...node, name: qualify(node.name, node.namespace ?? space) };
    names.set(own.name, own);
    const inner = own.name.split(".").slice(0, -1).join(".");
    own.fields &&= own.fields.map(({ name, type }) => ({ name, type: walk(type, inner) }));
    return own;
  }
  if (typeof definition === "string") return walk(definition);
  if (!resolved.has(definition)) resolved.set(definition, walk(definition));
  return resolved.get(definition);
}

function whole(value, { logicalType }) {
  const date = new Date(Number(value) * TIME_UNITS.get(logicalType));
  if (Number.isNaN(date.getTime())) return String(value);
  return JSON.stringify(logicalType === "date" ? date.toISOString().split("T")[0] : date.toISOString());
}

function binary(bytes, { logicalType, scale = 0 }) {
  const isModerate = bytes.length > 0 && bytes.length <= 64 && scale >= 0 && scale <= 160;
  if (logicalType !== "decimal" || !isModerate) return hexString(bytes);
  const value = BigInt.asIntN(8 * bytes.length, BigInt(JSON.parse(hexString(bytes))));
  const digits = String(value < 0 ? -value : value).padStart(scale + 1, "0");
  return `${value < 0 ? "-" : ""}${scale ? `${digits.slice(0, -scale)}.${digits.slice(-scale)}` : digits}`;
}

export function decodeAvro(bytes, definition) {
  const reader = new Reader(bytes);
  let room = TEXT_LEAST + TEXT_PER_BYTE * bytes.length;
  const spend = (text) => {
    if ((room -= text.length) < 0) throw new RangeError("it has too many values");
    return text;
  };
  const string = () => JSON.stringify(utf8(reader.take(reader.zigzag())));
  const oneOf = (list) => {
    const index = reader.zigzag();
    if (!(index in list)) throw new RangeError(`it has the index ${index} where the schema has ${list.length} choices`);
    return list[index];
  };
  function blocks(item) {
    const items = [];
    for (let count = reader.zigzag(); count; count = reader.zigzag()) {
      // A negative count is followed by the size of the block.
      if (count < 0) reader.zigzag();
      for (let left = count < 0 ? -count : count; left > 0; left--) items.push(item());
    }
    return items.join(",");
  }
  function read(node, depth) {
    if (depth > DEPTH_MAX) throw new RangeError("its values are nested too deeply");
    const inner = (type) => read(type, depth + 1);
    spend("null,");
    switch (node.type) {
      case "null": return "null";
      case "boolean": return String(reader.take(1)[0] !== 0);
      case "int": case "long": return whole(reader.zigzag(), node);
      case "float": return reader.float();
      case "double": return reader.double();
      case "string": return string();
      case "bytes": return binary(reader.take(reader.zigzag()), node);
      case "fixed": return binary(reader.take(node.size), node);
      case "enum": return spend(JSON.stringify(oneOf(node.symbols)));
      case "union": return inner(oneOf(node.branches));
      case "array": return `[${blocks(() => inner(node.items))}]`;
      case "map": return `{${blocks(() => `${string()}:${inner(node.values)}`)}}`;
      case "record": case "error":
        return `{${node.fields.map(({ name, type }) => `${spend(JSON.stringify(name))}:${inner(type)}`).join(",")}}`;
      default: throw new RangeError(`the schema has the unknown type ${node.type}`);
    }
  }
  const text = read(resolve(definition), 0);
  if (!reader.isAtEnd) throw new RangeError("it has bytes after the last value");
  return text;
}

/** A value to begin a test message with. Avro's own JSON encoding, `tagged`, names the branch of each union. */
export function sampleOf(definition, tagged) {
  let left = SAMPLE_VALUES;
  function sample(node, within) {
    if (left-- < 0 || within.includes(node)) return null;
    switch (node.type) {
      case "boolean": return false;
      case "int": case "long": case "float": case "double": return 0;
      case "string": case "bytes": return "";
      case "fixed": return "0".repeat(Math.min(node.size, SAMPLE_VALUES));
      case "enum": return node.symbols[0];
      case "array": return [];
      case "map": return {};
      case "record": case "error":
        return Object.fromEntries(node.fields.map(({ name, type }) => [name, sample(type, [...within, node])]));
      case "union": {
        const branch = node.branches.find((each) => each.type !== "null" && !within.includes(each));
        if (!branch) return null;
        return tagged ? { [branch.name ?? branch.type]: sample(branch, within) } : sample(branch, within);
      }
      default: return null;
    }
  }
  return sample(resolve(definition), []);
}

/** The fields of a record, each with its `name` and its `type` in words; null for any other definition. */
export function fieldsOf(definition) {
  const words = (node) => {
    if (node.type === "union") return node.branches.map(words).join(" or ");
    if (node.type === "array" || node.type === "map") return `${node.type}<${words(node.items ?? node.values)}>`;
    return node.logicalType ? `${node.type} (${node.logicalType})` : node.name ?? node.type;
  };
  return resolve(definition).fields?.map(({ name, type }, index) => (
    { ...definition.fields[index], name, type: words(type) })) ?? null;
}
