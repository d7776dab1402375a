// The wire format of Protocol Buffers as JSON text. A message type is a map from field numbers to
// `{ name, type, repeated, definition }`, where the definition is a message type or the names of an enum by number.

import { Reader, hexString, utf8 } from "./bytes.js";

const DEPTH_MAX = 100;
const [VARINT, FIXED_64, DELIMITED, FIXED_32] = [0, 1, 2, 5];
/** By the numbers of `FieldDescriptorProto.Type` in descriptor.proto. */
const TYPES = [
  null, "DOUBLE", "FLOAT", "INT64", "UINT64", "INT32", "FIXED64", "FIXED32", "BOOL", "STRING", "GROUP", "MESSAGE",
  "BYTES", "UINT32", "ENUM", "SFIXED32", "SFIXED64", "SINT32", "SINT64",
];
const LABEL_REPEATED = 3n;

const signed = (reader) => BigInt.asIntN(64, reader.varint());
const unsigned = (reader) => reader.varint();
const zigzag = (reader) => reader.zigzag();
/** The wire type of each type that may be packed, and how a value is read. */
const SCALARS = new Map(Object.entries({
  DOUBLE: [FIXED_64, (reader) => reader.double()],
  FLOAT: [FIXED_32, (reader) => reader.float()],
  FIXED64: [FIXED_64, (reader) => reader.view(8).getBigUint64(0, true)],
  SFIXED64: [FIXED_64, (reader) => reader.view(8).getBigInt64(0, true)],
  FIXED32: [FIXED_32, (reader) => reader.view(4).getUint32(0, true)],
  SFIXED32: [FIXED_32, (reader) => reader.view(4).getInt32(0, true)],
  INT32: [VARINT, signed],
  INT64: [VARINT, signed],
  UINT32: [VARINT, unsigned],
  UINT64: [VARINT, unsigned],
  SINT32: [VARINT, zigzag],
  SINT64: [VARINT, zigzag],
  BOOL: [VARINT, (reader) => reader.varint() !== 0n],
  ENUM: [VARINT, (reader, names) => {
    const number = Number(signed(reader));
    return JSON.stringify(names?.get(number) ?? number);
  }],
}));

/** The occurrences of each field by its number, each with its `wire` type and its `bytes`. */
function split(bytes) {
  const reader = new Reader(bytes);
  const found = [];
  while (!reader.isAtEnd) {
    const tag = Number(reader.varint());
    const [wire, start] = [tag % 8, reader.at];
    if (![VARINT, FIXED_64, DELIMITED, FIXED_32].includes(wire)) throw new RangeError(`it has the wire type ${wire}`);
    if (wire === VARINT) reader.varint();
    const value = wire === VARINT ? bytes.subarray(start, reader.at)
      : reader.take(wire === DELIMITED ? reader.varint() : wire === FIXED_64 ? 8 : 4);
    found.push({ number: Math.floor(tag / 8), wire, bytes: value });
  }
  return Map.groupBy(found, ({ number }) => number);
}

function guess({ wire, bytes }) {
  if (wire === VARINT) return String(signed(new Reader(bytes)));
  const text = wire === DELIMITED && new TextDecoder().decode(bytes);
  return text === false || /[\0-\x08\ufffd]/.test(text) ? hexString(bytes) : JSON.stringify(text);
}

/** The values of one occurrence of a field: several if it is packed. */
function values(occurrence, { type, definition }, depth) {
  const { wire, bytes } = occurrence;
  const [own, read] = SCALARS.get(type) ?? [];
  if (read && (wire === own || wire === DELIMITED)) {
    const [reader, all] = [new Reader(bytes), []];
    while (!reader.isAtEnd) all.push(String(read(reader, definition)));
    return all;
  }
  if (wire === DELIMITED && type === "MESSAGE") return decodeProtobuf(bytes, definition ?? new Map(), depth + 1);
  if (wire === DELIMITED && type === "STRING") return JSON.stringify(utf8(bytes));
  return wire === DELIMITED && type === "BYTES" ? hexString(bytes) : guess(occurrence);
}

/** Fields that `type` does not have are named by their numbers. Fields that were not sent are left out. */
export function decodeProtobuf(bytes, type, depth = 0) {
  if (depth > DEPTH_MAX) throw new RangeError("its values are nested too deeply");
  const members = [...split(bytes)].map(([number, occurrences]) => {
    const field = type.get(number) ?? { name: `${number}` };
    const all = occurrences.flatMap((each) => values(each, field, depth));
    return `${JSON.stringify(field.name)}:${field.repeated || all.length !== 1 ? `[${all.join(",")}]` : all[0]}`;
  });
  return `{${members.join(",")}}`;
}

/** The type of a PROTOBUF schema. Its definition has no field numbers, but Java adds the outer ones as a property. */
export function describedByInfo(properties) {
  return new Map(JSON.parse(properties?.__PARSING_INFO__ ?? "[]").map(({ number, name, type, label }) =>
    [number, { name, type, repeated: label === "LABEL_REPEATED" }]));
}

/** The type `root` in an encoded `FileDescriptorSet`. The numbers are those of its fields in descriptor.proto. */
export function describedBySet(set, root) {
  const children = (message, number) => (message.get(number) ?? []).map(({ bytes }) => split(bytes));
  const text = (message, number) => utf8(message.get(number)?.[0].bytes);
  const whole = (message, number) => (message.has(number) ? signed(new Reader(message.get(number)[0].bytes)) : 0n);
  // A type may be used before it is defined, so each has its map from the first mention on.
  const types = new Map();
  const named = (name) => types.get(name) ?? types.set(name, new Map()).get(name);
  function define(scope, messages, enums) {
    for (const each of enums) {
      const names = named(`${scope}.${text(each, 1)}`);
      for (const value of children(each, 2)) names.set(Number(whole(value, 2)), text(value, 1));
    }
    for (const each of messages) {
      const name = `${scope}.${text(each, 1)}`;
      for (const field of children(each, 2)) {
        named(name).set(Number(whole(field, 3)), {
          name: text(field, 1),
          type: TYPES[whole(field, 5)],
          typeName: text(field, 6).slice(1),
          repeated: whole(field, 4) === LABEL_REPEATED,
          definition: named(text(field, 6)),
        });
      }
      define(name, children(each, 3), children(each, 4));
    }
  }
  for (const file of children(split(set), 1)) {
    define(text(file, 2) && `.${text(file, 2)}`, children(file, 4), children(file, 5));
  }
  return named(`.${root}`);
}
