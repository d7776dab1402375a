// The versions of a topic's schema.

import { absentIf, get, schemaPath } from "./api.js";
import { fieldsOf } from "./avro.js";
import { h } from "./dom.js";
import { plural, time } from "./format.js";
import { fromBase64, indent } from "./payload.js";
import { describedBySet } from "./protobuf.js";
import { card, empty, facts, href, name, table } from "./widgets.js";

/** One version of a topic's schema, by default the latest; null if there is none. */
export function loadSchema(topic, version = null) {
  return get(`${schemaPath(topic)}/schema${version === null ? "" : `/${version}`}`).catch(absentIf(404));
}

/** A function that gives the schema of a message. One that names no version gets the latest, as consumers do it. */
export function schemaLoader(topic) {
  const loaded = new Map();
  return ({ schemaVersion }) => {
    if (!loaded.has(schemaVersion)) {
      loaded.set(schemaVersion, loadSchema(topic, schemaVersion).catch((error) => {
        loaded.delete(schemaVersion);
        throw error;
      }));
    }
    return loaded.get(schemaVersion);
  };
}

/** The fields of a schema's outermost record; null if it has none, or if its definition is not plain JSON. */
function fields({ type, data }) {
  try {
    if (["AVRO", "JSON", "PROTOBUF"].includes(type)) return fieldsOf(JSON.parse(data));
    if (type !== "PROTOBUF_NATIVE") return null;
    const { fileDescriptorSet, rootMessageTypeName } = JSON.parse(data);
    return [...describedBySet(fromBase64(fileDescriptorSet), rootMessageTypeName).values()].map((each) => (
      { name: each.name, type: `${each.repeated ? "repeated " : ""}${each.typeName || each.type.toLowerCase()}` }));
  } catch {
    return null;
  }
}

/** The fields that a version adds, removes and changes, in words. */
function changes(schema, before) {
  if (!before) return "First version";
  const [now, old] = [schema, before].map((each) => new Map(fields(each)?.map(({ name, type }) => [name, type])));
  const lists = {
    Adds: [...now.keys()].filter((name) => !old.has(name)),
    Removes: [...old.keys()].filter((name) => !now.has(name)),
    "Changes the type of": [...now.keys()].filter((name) => old.has(name) && old.get(name) !== now.get(name)),
  };
  const found = Object.entries(lists).filter(([, names]) => names.length);
  return found.map(([verb, names]) => `${verb} ${names.join(", ")}.`).join(" ") || "See the definition";
}

const FIELDS = [
  { label: "Field", text: true, cell: (row) => name(row.name) },
  { label: "Type", text: true, cell: (row) => row.type },
  { label: "Default", text: true, cell: (row) => "default" in row && h("code", null, JSON.stringify(row.default)) },
];

export function schemas({ full }, parameters) {
  const link = ({ version }, shown) => (version === shown.version ? name(`Version ${version}`)
    : h("a", { href: href("topic", { name: full, tab: "schema", version: `${version}` }) }, `Version ${version}`));
  return {
    still: true,
    load: (signal) => get(`${schemaPath(full)}/schemas`, {}, signal),
    draw({ getSchemaResponses: all }) {
      if (!all.length) return card("Schema", null, empty("The topic has no schema, so its messages are plain bytes."));
      const shown = all.find(({ version }) => `${version}` === parameters.version) ?? all.at(-1);
      const [known, properties] = [fields(shown), Object.entries(shown.properties)];
      return [
        card("Versions", h("span.note", null, plural(all.length, "version")), table([
          { label: "Version", text: true, cell: (row) => link(row, shown) },
          { label: "Type", text: true, cell: (row) => row.type },
          { label: "Added", text: true, cell: (row) => time(row.timestamp).slice(0, -4) },
          { label: "Change", text: true, cell: (row) => changes(row, all[all.indexOf(row) - 1]) },
        ], all.toReversed())),
        known && card(`Fields of version ${shown.version}`, null, table(FIELDS, known)),
        (shown.data !== "" || properties.length > 0) && card(`Definition of version ${shown.version}`, null,
          h("div.body", null,
            properties.length > 0 && facts(properties),
            shown.data && h("pre", null, indent(shown.data)))),
      ];
    },
  };
}
