// Policies: the list, and an editor whose rules the server validates as the user types.
import { get, path, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { go } from "../app.js";
import { fill, h } from "../dom.js";
import { checkedText } from "../editing/checked.js";
import { draft } from "../editing/draft.js";
import { breadcrumbs } from "../editing/breadcrumbs.js";
import { confirm } from "../parts/dialog.js";
import { field, form } from "../parts/form.js";
import { plural } from "../parts/format.js";
import { historyButton } from "../history/list.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";
import { accessLink, listLink, oneLine } from "./grants.js";

const MANAGEMENT = "00000000-0000-0000-0000-000000000001";
const FRESH = 'service "web" {\n  policy = "write"\n}\nkey_prefix "web/" {\n  policy = "read"\n}\n';
const EXAMPLES = [
  ['service "web" { policy = "write" }', "register web and get its sidecar's certificate"],
  ['service_prefix "" { policy = "read" }', "see all services"],
  ['node_prefix "" { policy = "read" }', "see all nodes"],
  ['key_prefix "app/" { policy = "write" }', "read and write keys under app/"],
  ['session_prefix "" { policy = "write" }', "hold locks"],
  ['operator = "read"', "see servers and their state"],
];

export const policyTable = {
  label: "Policies",
  columns: [
    { title: "Policy", cell: (row) => row.Name, sort: (row) => row.Name },
    { title: "Description", cell: (row) => row.Description, sort: (row) => row.Description },
  ],
  key: (row) => row.ID,
  text: (row) => `${row.Name} ${row.Description} ${row.ID}`,
  open: (row) => accessLink("policy", row.ID),
};

/** Show a policy, or the form for a new one if there is no ID. */
export async function editPolicy(page, id) {
  const fixed = id === MANAGEMENT;
  const name = field("name", "Name", { required: true, check: (text) => (/^[\w-]{1,128}$/.test(text.trim()) ? "" : "Use up to 128 letters, digits, hyphens and underscores.") });
  const description = field("description", "Description", {});
  const rules = checkedText({
    label: "Rules",
    hint: "HCL or JSON",
    lines: 14,
    async validate(text) {
      if (!text.trim()) return "Without rules the policy grants nothing.";
      try {
        await send("PUT", "/v1/batch/check", [{ Policy: { Name: "checked", Rules: text } }]);
      } catch (error) {
        throw Object.assign(error, { message: error.message.replace(/^change 0: (Rules: )?/, "") });
      }
      return "The server accepts these rules.";
    },
  });
  const users = h("p", {});
  const mine = draft({
    what: "policy",
    content: (row) => [row.Name, oneLine(row.Description), row.Rules.replaceAll("\r\n", "\n")],
    current: () => [name.read().trim(), description.read().trim(), rules.read()],
    load(row) {
      if (!row) return;
      name.input.value = row.Name;
      description.input.value = row.Description;
      rules.load(row.Rules);
    },
  });
  page.unsaved = mine.edited;

  async function save() {
    const row = { Name: name.read().trim(), Description: description.read().trim(), Rules: rules.read() };
    if (!id) {
      const made = await send("PUT", "/v1/acl/policy", row);
      toast(`Policy ${made.Name} created`);
      return go(accessLink("policy", made.ID), { replace: true });
    }
    await send("PUT", "/v1/batch", [{ Policy: { ID: id, Datacenters: mine.row()?.Datacenters ?? [], ...row }, Index: mine.index() }]);
    mine.saved();
    return toast(`Policy ${row.Name} saved`);
  }

  async function remove() {
    if (!(await confirm(`Delete the policy ${mine.row().Name}?`, "Tokens that use it lose its permissions immediately.", "Delete", { danger: true, scope: scopeNote(true) }))) return;
    try {
      await send("DELETE", path`/v1/acl/policy/${id}`);
      toast("Policy deleted");
      go(listLink("policies"));
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  page.title(id ? "Policy" : "New policy", id && historyButton(() => `policy/${mine.row()?.Name}`), id && !fixed && h("button", { class: "button quiet-danger", type: "button", onclick: remove }, icon("remove"), "Delete"));
  const element = form({ fields: [name, description, rules], action: id ? "Save" : "Create", scope: scopeNote(true), submit: save, cancel: () => go(listLink("policies")) });
  if (fixed) {
    fill(element.querySelector(".actions"), h("p", { class: "hint" }, "This policy is built in. It grants everything."));
    for (const input of element.querySelectorAll("input, textarea")) input.readOnly = true;
  }
  const here = h("span", {}, id ? "Policy" : "New policy");
  const examples = h("dl", { class: "fields" }, EXAMPLES.map(([rule, text]) => [h("dt", {}, h("code", {}, rule)), h("dd", {}, text)]));
  page.root.append(
    breadcrumbs([[listLink("policies"), "Policies"]], here),
    mine.element,
    h("div", { class: "editor wide-side" }, h("section", { class: "card" }, element), h("div", { class: "beside-text" }, rules.verdict, id && h("section", { class: "card facts" }, h("h2", {}, "Used by"), users), h("aside", { class: "card facts" }, h("h2", {}, "Common rules"), examples))),
  );
  if (!id) return rules.load(FRESH);

  const count = async () => {
    const held = await Promise.all(["tokens", "roles"].map((what) => get(`/v1/acl/${what}?policy=${id}`, { signal: page.signal, quiet: true })));
    fill(users, `${plural(held[0].length, "token")} and ${plural(held[1].length, "role")}`);
  };
  const fetched = async (listed) => {
    const row = listed && (await get(path`/v1/acl/policy/${id}`, { signal: page.signal }));
    mine.arrives(row);
    if (row) fill(here, row.Name);
    await count();
  };
  let known = 0;
  return page.follow("/v1/acl/policies", (rows) => {
    const listed = rows.find((one) => one.ID === id) ?? null;
    if (!listed && !mine.row()) throw Object.assign(new Error(`There is no policy ${id}.`), { status: 404 });
    if (known === (known = listed?.ModifyIndex ?? -1)) return;
    fetched(listed).catch((error) => page.signal.aborted || toast(error.message, "bad"));
  });
}
