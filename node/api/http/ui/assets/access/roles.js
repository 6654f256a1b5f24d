// Roles: the list, and an editor for a role's grants.
import { send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { draft } from "../editing/draft.js";
import { breadcrumbs } from "../editing/breadcrumbs.js";
import { field, form } from "../parts/form.js";
import { historyButton } from "../history/list.js";
import { toast } from "../parts/toast.js";
import { accessLink, asTyped, grantFields, grantTags, grantsOf, listLink } from "./grants.js";

export const roleTable = {
  label: "Roles",
  columns: [
    { title: "Role", cell: (row) => row.Name, sort: (row) => row.Name },
    { title: "Grants", cell: grantTags, sort: (row) => grantsOf(row).join(" ") },
    { title: "Description", cell: (row) => row.Description, wide: true },
  ],
  key: (row) => row.ID,
  text: (row) => [row.Name, row.Description, row.ID, ...grantsOf(row)].join(" "),
  open: (row) => accessLink("role", row.ID),
};

/** Show a role, or the form for a new one if there is no ID. */
export async function editRole(page, id) {
  const name = field("name", "Name", { required: true });
  const description = field("description", "Description", { lines: 2 });
  const grants = grantFields(page.signal);
  const content = (row) => [row.Name, asTyped(row.Description), grantsOf(row)];
  const mine = draft({
    what: "role",
    id,
    content,
    current: () => content({ Name: name.read().trim(), Description: description.read().trim(), ...grants.read() }),
    load(row) {
      name.input.value = row?.Name ?? "";
      description.input.value = row?.Description ?? "";
      grants.load(row);
    },
  });

  async function save() {
    const row = { Name: name.read().trim(), Description: description.read().trim(), ...grants.read() };
    if (id) return mine.save(`Role ${row.Name}`, () => send("PUT", "/v1/batch", [{ Role: { ID: id, ...row }, Index: mine.index() }]));
    const made = await send("PUT", "/v1/acl/role", row);
    toast(`Role ${made.Name} created`);
    page.go(accessLink("role", made.ID), { replace: true });
  }

  const remove = mine.deleteButton({
    name: (row) => row.Name,
    object: (row) => `role/${row.Name}`,
    effect: () => "Tokens that use it lose its permissions immediately.",
    scope: () => scopeNote(true),
    write: (row) => send("PUT", "/v1/batch", [{ Verb: "delete", Role: { ID: id }, Index: row.ModifyIndex }]),
    then: () => page.go(listLink("roles")),
  });

  page.title(id ? "Role" : "New role", id && [historyButton(() => `role/${mine.row()?.Name}`), remove]);
  const here = h("span", {}, id ? "Role" : "New role");
  const element = form({ fields: [name, description, ...grants.fields], action: id ? "Save" : "Create", scope: scopeNote(true), submit: save, edited: mine.edited, cancel: () => page.go(listLink("roles")) });
  page.root.append(breadcrumbs([[listLink("roles"), "Roles"]], here), mine.frame(h("section", { class: "card" }, element)));
  if (!id) return mine.accept();
  return page.follow("/v1/acl/roles", (rows) => {
    const row = rows.find((one) => one.ID === id) ?? null;
    mine.arrives(row);
    if (row) fill(here, row.Name);
  });
}
