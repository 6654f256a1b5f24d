// Roles: the list, and an editor for a role's grants.
import { path, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { go } from "../app.js";
import { fill, h } from "../dom.js";
import { draft } from "../editing/draft.js";
import { breadcrumbs } from "../editing/breadcrumbs.js";
import { confirm } from "../parts/dialog.js";
import { field, form } from "../parts/form.js";
import { historyButton } from "../history/list.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";
import { accessLink, grantFields, grantTags, grantsOf, listLink, oneLine } from "./grants.js";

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
  const description = field("description", "Description", {});
  const grants = grantFields(page.signal);
  const content = (row) => [row.Name, oneLine(row.Description), grantsOf(row)];
  const mine = draft({
    what: "role",
    content,
    current: () => content({ Name: name.read().trim(), Description: description.read().trim(), ...grants.read() }),
    load(row) {
      name.input.value = row?.Name ?? "";
      description.input.value = row?.Description ?? "";
      grants.load(row);
    },
  });
  page.unsaved = mine.edited;

  async function save() {
    const row = { Name: name.read().trim(), Description: description.read().trim(), ...grants.read() };
    if (!id) {
      const made = await send("PUT", "/v1/acl/role", row);
      toast(`Role ${made.Name} created`);
      return go(accessLink("role", made.ID), { replace: true });
    }
    await send("PUT", "/v1/batch", [{ Role: { ID: id, ...row }, Index: mine.index() }]);
    mine.saved();
    return toast(`Role ${row.Name} saved`);
  }

  async function remove() {
    if (!(await confirm(`Delete the role ${mine.row().Name}?`, "Tokens that use it lose its permissions immediately.", "Delete", { danger: true, scope: scopeNote(true) }))) return;
    try {
      await send("DELETE", path`/v1/acl/role/${id}`);
      toast("Role deleted");
      go(listLink("roles"));
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  page.title(id ? "Role" : "New role", id && historyButton(() => `role/${mine.row()?.Name}`), id && h("button", { class: "button quiet-danger", type: "button", onclick: remove }, icon("remove"), "Delete"));
  const here = h("span", {}, id ? "Role" : "New role");
  page.root.append(
    breadcrumbs([[listLink("roles"), "Roles"]], here),
    mine.element,
    h("section", { class: "card" }, form({ fields: [name, description, ...grants.fields], action: id ? "Save" : "Create", scope: scopeNote(true), submit: save, cancel: () => go(listLink("roles")) })),
  );
  if (!id) return undefined;
  let known = 0;
  return page.follow("/v1/acl/roles", (rows) => {
    const row = rows.find((one) => one.ID === id) ?? null;
    if (!row && !mine.row()) throw Object.assign(new Error(`There is no role ${id}.`), { status: 404 });
    if (known === (known = row?.ModifyIndex ?? -1)) return;
    mine.arrives(row);
    if (row) fill(here, row.Name);
  });
}
