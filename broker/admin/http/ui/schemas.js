// The versions of a topic's schema.

import { absentIf, get, schemaPath } from "./api.js";
import { menu } from "./dialog.js";
import { sideBySide } from "./diff.js";
import { h } from "./dom.js";
import { plural, time } from "./format.js";
import { indent } from "./payload.js";
import { card, empty, facts, href, name, table } from "./widgets.js";

/** The newest versions, whose changes the list gives in words. Any two can be compared. */
const DESCRIBED = 20;

/** One version of a topic's schema, by default the latest; null if there is none. */
export function loadSchema(topic, version = null) {
  return get(`${schemaPath(topic)}/schema${version === null ? "" : `/${version}`}`).catch(absentIf(404));
}

/** The fields that differences add, remove and change, in words. */
function changes(differences) {
  const paths = (isMeant) => differences.filter(isMeant).map(({ path }) => path || "the whole schema");
  const lists = {
    Adds: paths(({ before }) => before === null),
    Removes: paths(({ after }) => after === null),
    Changes: paths(({ before, after }) => before !== null && after !== null),
  };
  const found = Object.entries(lists).filter(([, names]) => names.length);
  return found.map(([verb, names]) => `${verb} ${names.join(", ")}.`).join(" ") || "No field differs.";
}

const FIELD = { label: "Field", text: true, cell: (row) => name(row.path || "The whole schema") };
const FIELDS = [
  FIELD,
  { label: "Type", text: true, cell: (row) => row.type },
  { label: "Default", text: true, cell: (row) => row.default !== null && h("code", null, row.default) },
];

const typeIn = ({ version }, key) =>
  ({ label: `Version ${version}`, text: true, cell: (row) => row[key] ?? h("span.note", null, "absent") });

export function schemas(topic, parameters) {
  const { full } = topic;
  const address = (version, from) => href("topic", { name: full, tab: "schema", version: `${version}`, from });

  async function load(signal) {
    const { getSchemaResponses: versions } = await get(`${schemaPath(full)}/schemas`, {}, signal);
    if (!versions.length) return { versions };
    // The definition of a version is shown even if the broker cannot make sense of it.
    const ask = (what, query) => get(`${schemaPath(full)}/${what}`, query, signal).catch((error) => {
      if (error.isDenied || !error.status) throw error;
      return { problem: error.message };
    });
    const compare = (from, to) => ask("differences", { from: from.version, to: to.version });
    const find = (text) => versions.find(({ version }) => `${version}` === text);
    const shown = find(parameters.version) ?? versions.at(-1);
    const other = find(parameters.from) ?? versions[versions.indexOf(shown) - 1];
    const [fields, comparison] = await Promise.all([ask("fields", { version: shown.version }), other && compare(other, shown)]);
    const steps = new Map();
    for (let index = Math.max(1, versions.length - DESCRIBED); index < versions.length; index++) {
      steps.set(versions[index], await compare(versions[index - 1], versions[index]));
    }
    return { versions, shown, other, fields, comparison, steps };
  }

  function versionsCard({ versions, shown, steps }) {
    const link = ({ version }) => (version === shown.version ? name(`Version ${version}`)
      : h("a", { href: address(version) }, `Version ${version}`));
    const change = (row) => {
      const { differences, problem = "Open it to compare" } = steps.get(row) ?? {};
      return row === versions[0] ? "First version" : differences ? changes(differences) : h("span.note", null, problem);
    };
    return card("Versions", h("span.note", null, plural(versions.length, "version")), table([
      { label: "Version", text: true, cell: link },
      { label: "Type", text: true, cell: (row) => row.type },
      { label: "Added", text: true, cell: (row) => time(row.timestamp).slice(0, -4) },
      { label: "Change", text: true, cell: change },
    ], versions.toReversed()));
  }

  function comparisonCard({ versions, shown, other, comparison }) {
    const others = versions.filter((each) => each !== shown).map(({ version }) => [`${version}`, `Version ${version}`]);
    const onchange = (event) => (location.hash = address(shown.version, event.target.value));
    const choice = h("div.compare", { onchange, "data-key": address(shown.version, other?.version) },
      menu("Compare with", "from", other ? others : [["", "Choose a version"], ...others], `${other?.version}`));
    const side = ({ version, type, data }) => ({ title: `Version ${version} (${type})`, text: indent(data) });
    return card(`Changes in version ${shown.version}`, choice, other && [
      comparison.differences?.length ? table([FIELD, typeIn(other, "before"), typeIn(shown, "after")], comparison.differences)
        : empty(comparison.problem ?? "No field differs."),
      h("div.body", null, sideBySide(side(other), side(shown))),
    ]);
  }

  function draw(data) {
    const { versions, shown, fields: { fields, problem } = {} } = data;
    if (!versions.length) return card("Schema", null, empty("The topic has no schema, so its messages are plain bytes."));
    const properties = Object.entries(shown.properties);
    return [
      topic.isMissing && h("p.warning", null, "The topic does not exist. It will have this schema when it is created."),
      versionsCard(data),
      versions.length > 1 && comparisonCard(data),
      (problem || fields.length > 0) && card(`Fields of version ${shown.version}`, null, problem ? empty(problem) : table(FIELDS, fields)),
      (shown.data !== "" || properties.length > 0) && card(`Definition of version ${shown.version}`, null,
        h("div.body", null,
          properties.length > 0 && facts(properties),
          shown.data && h("pre", null, indent(shown.data)))),
    ];
  }

  return { still: true, load, draw };
}
