// The list of tenants, for super users.

import { change, explainName, strong } from "./actions.js";
import { get, path } from "./api.js";
import { BACKLOG } from "./backlog.js";
import { confirm, field, textField, toast } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, count, names, plural, rate } from "./format.js";
import { access, forgetAccess, list } from "./session.js";
import { empty, figure, heading, href, name, pagedTable, rowButton, silenceWarning } from "./widgets.js";

const POWERS = "admins manage its namespaces, topics and permissions, and can read all its messages.";
const rolesField = (roles) => textField("Admin roles, separated by lines or commas", { name: "roles", rows: 3 }, roles.join("\n"));
/** A role that is `stored` already stays as it is, even if it has a comma. */
const rolesIn = (text, stored = []) => text.split(/\r?\n/).flatMap((line) => (stored.includes(line) ? line : names(line)));

const create = () => confirm({
  title: "Create tenant",
  text: `A tenant's ${POWERS}`,
  fields: [field("Name", { name: "name" }), rolesField([])],
  verb: "Create",
  async run({ name, roles }) {
    const [tenant, body] = [name.trim(), { adminRoles: rolesIn(roles), allowedClusters: [access.cluster] }];
    await change("PUT", path("tenants", tenant), body, `Created ${tenant}`).catch(explainName);
    forgetAccess();
    location.hash = href("namespaces", { tenant });
  },
});

async function editAdmins(tenant) {
  const stored = await get(path("tenants", tenant));
  return confirm({
    title: "Change admins",
    text: ["This changes the tenant ", strong(tenant), `. Its ${POWERS}`],
    fields: rolesField(stored.adminRoles ?? []),
    verb: "Save",
    run: ({ roles }) =>
      change("POST", path("tenants", tenant), { ...stored, adminRoles: rolesIn(roles, stored.adminRoles ?? []) }, `Changed ${tenant}`),
  });
}

const remove = (tenant) => confirm({
  title: "Delete tenant",
  text: ["This deletes the tenant ", strong(tenant), ". It discards no message: its namespaces must be deleted first."],
  verb: "Delete",
  danger: true,
  run: () => change("DELETE", path("tenants", tenant), undefined, `Deleted ${tenant}`).then(forgetAccess),
});

const link = (row) => h("a", { href: href("namespaces", { tenant: row.name }) }, name(row.name));
const actions = (row) => h("div.buttons", null,
  rowButton("Admins", `of ${row.name}`, () => editAdmins(row.name).catch((error) => toast(error.message))),
  rowButton("Delete", row.name, () => remove(row.name)));

const COLUMNS = [
  { label: "Tenant", key: "name", text: true, cell: link },
  figure("Topics", "topics", count),
  figure("In/s", "msgRateIn", rate),
  figure("Out/s", "msgRateOut", rate),
  BACKLOG,
  figure("Stored", "storageSize", bytes),
  { label: "Actions", cell: actions },
];

export function tenants({ sort = "name", offset = 0 }) {
  const address = (changes) => href("tenants", { sort, ...changes });
  return {
    title: "Tenants",
    load: (signal) => list("", { group: "tenant", sort, offset }, signal),
    draw: (data) => [
      heading("Tenants", plural(data.matching, "tenant"), h("button.change.primary", { onclick: create }, "Create tenant")),
      silenceWarning(data),
      h("div.card", null, data.matching ? pagedTable(COLUMNS, data, sort, address) : empty("No tenants yet.")),
    ],
  };
}
