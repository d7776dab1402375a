// The roles that may produce to or consume from a namespace or a topic.

import { announce, change, strong } from "./actions.js";
import { absentIf, get, namespacePath, path, request, topicPath } from "./api.js";
import { checkbox, confirm, field } from "./dialog.js";
import { h } from "./dom.js";
import { names, parseTopic } from "./format.js";
import { card, empty, href, name, rowButton, table } from "./widgets.js";

const ACTIONS = ["produce", "consume"];

// A scope is `{ level, subject }`: "namespace" or "topic", and its name.
const pathOf = ({ level, subject }) => `${(level === "topic" ? topicPath : namespacePath)(subject)}/permissions`;

const grant = (scope, { role, actions = [] } = {}) => confirm({
  title: role ? "Change permission" : "Grant permission",
  text: ["This replaces what ", role ? strong(role) : "the role", ` may do on the ${scope.level} `,
    strong(scope.subject), "."],
  fields: [
    !role && field("Role", { name: "role", placeholder: "one, or several with commas" }),
    // Other tools may have granted further actions of Pulsar.
    [...new Set([...ACTIONS, ...actions])].map((action) => checkbox(action, action, actions.includes(action))),
  ],
  verb: role ? "Save" : "Grant",
  async run({ role: typed, ...chosen }) {
    const [roles, actions] = [role ? [role] : names(typed), Object.keys(chosen)];
    if (!roles.length) throw new Error("Name a role.");
    if (!actions.length) throw new Error("Choose at least one action.");
    for (const each of roles) await request(`${pathOf(scope)}/${path(each)}`, { method: "POST", body: actions });
    announce(`${roles.join(" and ")} may ${actions.join(" and ")}`);
  },
});

const revoke = (scope, { role }) => confirm({
  title: "Revoke permission",
  text: [strong(role), ` loses its permission on the ${scope.level} `, strong(scope.subject),
    ". Its clients are closed, unless another permission covers them."],
  verb: "Revoke",
  danger: true,
  run: () => change("DELETE", `${pathOf(scope)}/${path(role)}`, undefined, `Revoked the permission of ${role}`),
});

export function permissions(level, subject) {
  const own = { level, subject };
  const { base, namespace } = parseTopic(subject);
  const above = level === "topic" ? [{ level, subject: base }, { level: "namespace", subject: namespace }] : [];
  const scopes = [own, ...above.filter((scope) => scope.subject !== subject)];
  const rowsOf = async (scope, signal) => {
    // A topic may only be named like a partition.
    const roles = await get(pathOf(scope), { onlyOwn: true }, signal).catch(absentIf(scope !== own && 404));
    return Object.entries(roles ?? {}).map(([role, actions]) => ({ scope, role, actions: actions.filter(Boolean) }));
  };
  const source = ({ scope }) => (scope === own ? h("span.badge.own", null, `this ${level}`)
    : h("a", { href: href(scope.level, { name: scope.subject, tab: "permissions" }) }, `the whole ${scope.level}`));
  const buttons = (row) => h("div.buttons", null, row.scope === own &&
    [rowButton("Change", row.role, () => grant(own, row)), rowButton("Revoke", row.role, () => revoke(own, row))]);
  const columns = [
    { label: "Role", text: true, cell: (row) => name(row.role) },
    { label: "May", text: true, cell: (row) => row.actions.join(", ") },
    { label: "Granted on", text: true, cell: source },
    { label: "Actions", cell: buttons },
  ];
  return {
    load: async (signal) => (await Promise.all(scopes.map((scope) => rowsOf(scope, signal)))).flat(),
    draw: (rows) => card("Permissions", h("button.change", { onclick: () => grant(own) }, "Grant permission"),
      rows.length ? table(columns, rows) : empty(`No role has a permission on this ${level}.`),
      h("p.note.foot", null, "Permissions apply while authorization is on. Super users and the tenant's admins need none.")),
  };
}
