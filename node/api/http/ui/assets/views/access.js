// ACLs: /ui/access?show=tokens|policies|roles, ?token=ID, ?policy=ID, ?role=ID. An empty ID creates a new one.
import { editPolicy, policyTable } from "../access/policies.js";
import { listLink } from "../access/grants.js";
import { editRole, roleTable } from "../access/roles.js";
import { editToken, tokenTable } from "../access/tokens.js";
import { get } from "../api.js";
import { fill, h } from "../dom.js";
import { icon } from "../parts/icon.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";

const PARTS = {
  tokens: { one: "token", form: tokenTable, none: "A token authorizes an application's requests to the API." },
  policies: { one: "policy", form: policyTable, none: "A policy is a list of rules that grant read and write access." },
  roles: { one: "role", form: roleTable, none: "A role is a set of policies that several tokens can share." },
};
const EDITORS = { token: editToken, policy: editPolicy, role: editRole };

export async function show(page) {
  const asked = new URLSearchParams(location.search);
  try {
    await get("/v1/acl/policies", { signal: page.signal });
  } catch (error) {
    if (error.status !== 401) throw error;
    page.title("Access");
    return fill(page.root, empty(null, "Access control is off", "Anyone who can reach this node has full access. To require tokens, set ", h("code", {}, "acl_enabled = true"), " in cluster.toml and restart the nodes; then ", h("code", {}, "lictor acl bootstrap"), " creates the first token."));
  }
  const chosen = Object.keys(EDITORS).find((one) => asked.has(one));
  if (chosen) return EDITORS[chosen](page, asked.get(chosen));
  return list(page, asked.get("show") in PARTS ? asked.get("show") : "tokens");
}

function list(page, shown) {
  const { one, form, none } = PARTS[shown];
  const add = () => h("a", { class: "button primary", href: `/ui/access?${one}=` }, icon("add"), `New ${one}`);
  page.title("Access", h("div", { class: "choice tabs", role: "navigation", "aria-label": "Access" }, Object.entries(PARTS).map(([what, part]) => h("a", { href: listLink(what), "aria-current": what === shown ? "page" : null }, part.form.label))), add());
  const rows = table({ ...form, empty: (gap) => empty(gap, `No ${shown} yet`, none) });
  page.root.append(rows.element);
  return page.follow(`/v1/acl/${shown}`, rows.update);
}
