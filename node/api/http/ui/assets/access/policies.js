// Policies: the list, and an editor whose rules the server validates as the user types.
import { evaluate, path, read, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { fill, h } from "../dom.js";
import { checkedText } from "../editing/checked.js";
import { draft } from "../editing/draft.js";
import { breadcrumbs } from "../editing/breadcrumbs.js";
import { gapOfError } from "../gaps.js";
import { figure } from "../parts/figure.js";
import { field, form } from "../parts/form.js";
import { plural } from "../parts/format.js";
import { historyButton } from "../history/list.js";
import { toast } from "../parts/toast.js";
import { accessLink, asTyped, listLink } from "./grants.js";

/** What each built-in policy grants, by its ID. */
const BUILT_IN = new Map([["00000000-0000-0000-0000-000000000001", "everything"], ["00000000-0000-0000-0000-000000000002", "read access"]]);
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
  const fixed = BUILT_IN.has(id);
  const name = field("name", "Name", { required: true });
  const description = field("description", "Description", { lines: 2 });
  const rules = checkedText({
    label: "Rules",
    hint: "HCL or JSON",
    lines: 14,
    async validate(text) {
      if (fixed) return "These rules are built in.";
      if (!text.trim()) return "Without rules the policy grants nothing.";
      try {
        await evaluate("/v1/batch/check", [{ Policy: { Name: "checked", Rules: text } }]);
      } catch (error) {
        throw Object.assign(error, { message: error.message.replace(/^change 0: (Rules: )?/, "") });
      }
      return "The server accepts these rules.";
    },
  });
  const users = h("p", {});
  const mine = draft({
    what: "policy",
    id,
    content: (row) => [row.Name, asTyped(row.Description), row.Rules.replaceAll("\r\n", "\n")],
    current: () => [name.read().trim(), description.read().trim(), rules.read()],
    load(row) {
      name.input.value = row.Name;
      description.input.value = row.Description;
      rules.load(row.Rules);
    },
  });
  let datacenters = []; // those of the last version, also after its deletion

  async function save() {
    const row = { Name: name.read().trim(), Description: description.read().trim(), Rules: rules.read() };
    if (id) return mine.save(`Policy ${row.Name}`, () => send("PUT", "/v1/batch", [{ Policy: { ID: id, Datacenters: datacenters, ...row }, Index: mine.index() }]));
    const made = await send("PUT", "/v1/acl/policy", row);
    toast(`Policy ${made.Name} created`);
    page.go(accessLink("policy", made.ID), { replace: true });
  }

  const remove = mine.deleteButton({
    name: (row) => row.Name,
    object: (row) => `policy/${row.Name}`,
    effect: () => "Tokens that use it lose its permissions immediately.",
    scope: () => scopeNote(true),
    write: (row) => send("PUT", "/v1/batch", [{ Verb: "delete", Policy: { ID: id }, Index: row.ModifyIndex }]),
    then: () => page.go(listLink("policies")),
  });

  page.title(id ? "Policy" : "New policy", id && historyButton(() => `policy/${mine.row()?.Name}`), id && !fixed && remove);
  const element = form({ fields: [name, description, rules], action: id ? "Save" : "Create", scope: scopeNote(true), submit: save, edited: mine.edited, cancel: () => page.go(listLink("policies")) });
  if (fixed) {
    fill(element.querySelector(".actions"), h("p", { class: "hint" }, `This policy is built in, and cannot be changed. It grants ${BUILT_IN.get(id)}.`));
    for (const input of element.querySelectorAll("input, textarea")) input.readOnly = true;
  }
  const here = h("span", {}, id ? "Policy" : "New policy");
  const examples = h("dl", { class: "fields" }, EXAMPLES.map(([rule, text]) => [h("dt", {}, h("code", {}, rule)), h("dd", {}, text)]));
  page.root.append(
    breadcrumbs([[listLink("policies"), "Policies"]], here),
    mine.frame(h("div", { class: "editor wide-side" }, h("section", { class: "card" }, element), h("div", { class: "beside-text" }, rules.verdict, id && h("section", { class: "card facts" }, h("h2", {}, "Used by"), users), h("aside", { class: "card facts" }, h("h2", {}, "Common rules"), examples)))),
  );
  if (!id) {
    rules.load(FRESH);
    return mine.accept();
  }

  async function countUsers() {
    const [tokens, roles] = await Promise.all(["tokens", "roles"].map((what) => read(path`/v1/acl/${what}?policy=${id}`, { quiet: true })));
    const counted = ({ data, gap }, noun) => figure(gap, data.length, (number) => plural(number, noun));
    return [counted(tokens, "token"), " and ", counted(roles, "role")];
  }

  function update(row) {
    mine.arrives(row);
    if (!row) return;
    datacenters = row.Datacenters ?? [];
    fill(here, row.Name);
    countUsers().then((text) => fill(users, text), (error) => fill(users, gapOfError(error).text));
  }

  return page.follow(path`/v1/acl/policy/${id}`, update, { missing: true });
}
