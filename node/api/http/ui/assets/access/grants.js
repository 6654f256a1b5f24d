// A token's or role's grants: policies, roles, service identities and node identities.
import { get } from "../api.js";
import { selected as selectedDatacenter } from "../datacenters/selected.js";
import { h } from "../dom.js";
import { picks } from "../editing/picks.js";
import { follow } from "../follow.js";
import { tags } from "../parts/badge.js";

export const accessLink = (what, id) => `/ui/access?${new URLSearchParams({ [what]: id })}`;
export const listLink = (what) => `/ui/access?${new URLSearchParams({ show: what })}`;

/** Normalize text as a description's field does. */
export const asTyped = (text) => text.replace(/\r\n?/g, "\n").trim();

const SHOWN = 6;

// For each kind of grant: how to format it as text, how to parse it, and its prefix in lists.
const GRANTS = {
  Policies: { name: "policies", label: "Policies", noun: "policy", list: "/v1/acl/policies", text: (one) => one.Name, make: (text) => ({ Name: text }) },
  Roles: { name: "roles", label: "Roles", noun: "role", list: "/v1/acl/roles", text: (one) => one.Name, make: (text) => ({ Name: text }), before: "role " },
  ServiceIdentities: {
    name: "services", label: "Service identities", noun: "service", free: true, list: "/v1/catalog/services", before: "service ",
    hint: "Grants the permissions that a service and its sidecar need", text: (one) => one.ServiceName, make: (text) => ({ ServiceName: text }),
  },
  NodeIdentities: {
    name: "nodes", label: "Node identities", noun: "node", free: true, list: "/v1/catalog/nodes", before: "node ",
    hint: "Grants the permissions that a node's agent needs", text: (one) => one.NodeName, make: (text, datacenter) => ({ NodeName: text, Datacenter: datacenter }),
  },
  TemplatedPolicies: {
    name: "templates", label: "Templated policies", noun: "template", free: true, list: "/v1/acl/templated-policies",
    hint: "A template and its name variable, such as builtin/service web",
    text: (one) => [one.TemplateName, one.TemplateVariables?.name].filter(Boolean).join(" "),
    make(text) {
      const [template, ...name] = text.split(/\s+/);
      return { TemplateName: template, ...(name.length && { TemplateVariables: { Name: name.join(" ") } }) };
    },
  },
};

/** Return a short label for each of a row's grants. */
export const grantsOf = (row) => Object.entries(GRANTS).flatMap(([field, { before = "", text }]) => (row[field] ?? []).map((one) => before + text(one)));

/** Return a row's grants as tags. */
export function grantTags(row) {
  const all = grantsOf(row);
  return all.length ? tags(all, SHOWN) : h("span", { class: "faint" }, "nothing");
}

/** Return the grant editor: `fields`, `load(row)`, and `read()` in the API's format. `roles`: include roles. */
export function grantFields(signal, { roles = false } = {}) {
  const kinds = Object.entries(GRANTS).filter(([field]) => roles || field !== "Roles");
  const fields = new Map(kinds.map(([field, { name, label, noun, free, hint }]) => [field, picks(name, label, { noun, free, hint })]));
  let row = {};
  let datacenter = selectedDatacenter || "dc1";

  // Without permission to list the options, the user can still type a name.
  for (const [field, { list, free }] of kinds) {
    const offer = (found) => fields.get(field).offer(Array.isArray(found) ? found.map((one) => one.Name ?? one.Node) : Object.keys(found));
    // A field that accepts only its options must know the latest ones.
    const offering = free ? get(list, { signal, quiet: true }).then(offer) : follow(list, offer, signal, { quiet: true });
    offering.catch(() => {});
  }
  get("/v1/agent/self", { signal, quiet: true })
    .then(({ Config }) => (datacenter = selectedDatacenter || Config.Datacenter))
    .catch(() => {});

  return {
    fields: [...fields.values()],
    load(next) {
      row = next ?? {};
      for (const [field, { text }] of kinds) fields.get(field).load((row[field] ?? []).map(text));
    },
    read() {
      const chosen = ([field, { text, make }]) => fields.get(field).read().map((one) => (row[field] ?? []).find((given) => text(given) === one) ?? make(one, datacenter));
      return Object.fromEntries(kinds.map((kind) => [kind[0], chosen(kind)]));
    },
  };
}
