// The list of namespaces, and one namespace with its topics, policies and permissions.

import { createNamespace, createTopic, deleteNamespace } from "./actions.js";
import { get, namespacePath } from "./api.js";
import { h } from "./dom.js";
import { count, plural } from "./format.js";
import { permissions } from "./permissions.js";
import { policies } from "./policies.js";
import { list } from "./session.js";
import { FIGURES, TOPIC_NAME, idleNote, noTopics } from "./topics.js";
import {
  empty, figure, heading, href, name, namespaceLink, pagedTable, remember, silenceWarning, table, tabs, tiles, topicBadge,
} from "./widgets.js";

/** Namespaces on a tenant's start page. */
const SHOWN = 10;

const COLUMNS = [
  {
    label: "Namespace",
    key: "name",
    text: true,
    cell: (row) => [namespaceLink(row.name), " ", topicBadge(row)],
  },
  figure("Topics", "topics", count),
  ...FIGURES,
];

function noNamespaces(tenant) {
  return empty("No namespaces yet. ", h("button.change", { onclick: () => createNamespace(tenant) }, "Create namespace"));
}

export function namespaceTable(rows, tenant) {
  return rows.length ? table(COLUMNS, rows.slice(0, SHOWN)) : noNamespaces(tenant);
}

export function namespaces({ tenant, sort = "name", offset = 0 }) {
  const address = (changes) => href("namespaces", { tenant, sort, ...changes });
  return {
    title: "Namespaces",
    load: (signal) => list(tenant, { group: "namespace", sort, offset }, signal),
    draw: (data) => [
      heading("Namespaces", [plural(data.matching, "namespace"), tenant && ` of tenant ${tenant}`],
        h("button.change.primary", { onclick: () => createNamespace(tenant) }, "Create namespace")),
      silenceWarning(data),
      h("div.card", null, data.matching ? pagedTable(COLUMNS, data, sort, address) : empty("No namespaces yet.")),
    ],
  };
}

export function namespace({ name: full = "", tab, sort = "name", offset = 0 }) {
  const address = (changes) => href("namespace", { name: full, ...changes });
  const parts = {
    Topics: () => topicsOf(full, { sort, offset }, (changes) => address({ sort, ...changes })),
    Policies: () => policies("namespace", full),
    Permissions: () => permissions("namespace", full),
  };
  const labels = Object.keys(parts);
  const current = labels.find((label) => label.toLowerCase() === tab) ?? labels[0];
  const part = parts[current]();
  return {
    title: full,
    load: part.load,
    draw: (data) => [
      heading(name(full), "Namespace",
        h("button.change.primary", { onclick: () => createTopic(full) }, "Create topic"),
        h("button.change", { onclick: () => deleteNamespace(full) }, "Delete namespace")),
      tabs(labels.map((label) => [label, address({ tab: label.toLowerCase() })]), current),
      part.draw(data),
    ],
  };
}

function topicsOf(namespace, query, address) {
  const history = [];
  return {
    async load(signal) {
      // The list is empty for a namespace that does not exist, so the second request is there to be refused.
      const [data] = await Promise.all([
        list(namespace.split("/")[0], { namespace, ...query }, signal),
        get(`${namespacePath(namespace)}/policyLevels`, {}, signal),
      ]);
      remember(history, { ...data.totals, timeMs: data.timeMs });
      return data;
    },
    draw: (data) => [
      silenceWarning(data),
      tiles(history, `in ${plural(data.totals.topics, "topic")}`),
      data.idle > 0 && idleNote(data.idle),
      (data.matching > 0 || !data.idle) && h("div.card", null,
        data.matching ? pagedTable([TOPIC_NAME, ...FIGURES], data, query.sort, address) : noTopics(namespace)),
    ],
  };
}
