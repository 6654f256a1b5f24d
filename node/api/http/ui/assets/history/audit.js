// An object's records in the audit log, in a side panel.
import { get } from "../api.js";
import { fill, h } from "../dom.js";
import { badge } from "../parts/badge.js";
import { dialog } from "../parts/dialog.js";
import { ago, plural } from "../parts/format.js";
import { icon } from "../parts/icon.js";

const LIMIT = 50;
const VERBS = { created: ["Created", "good"], updated: ["Updated", "note"], deleted: ["Deleted", "bad"] };
const OUTCOMES = { denied: ["Denied", "bad"], failed: ["Failed", "warn"], unchanged: ["Unchanged", "plain"] };
const ORIGINS = { api: "an API client", agent: "an agent", server: "a server", leader: "the leader", replication: "replication", unknown: "an unknown actor" };

/** Return a button that shows the records of an object. `id` returns its `KIND/NAME` in the audit log. */
export const auditButton = (id) => h("button", { class: "button", type: "button", onclick: () => show(id()) }, icon("sessions"), "Audit log");

async function show(id) {
  const body = h("div", { class: "changes" }, h("p", { class: "faint" }, "Loading…"));
  dialog("Audit log", () => [h("p", {}, h("code", {}, id)), body], { side: true });
  try {
    const query = new URLSearchParams({ object: id, limit: LIMIT });
    const { Records, More, Servers } = await get(`/v1/operator/audit-log?${query}`, { quiet: true });
    const isOff = !Servers.some((server) => server.Enabled || server.Unreachable);
    const unreachable = Servers.filter((server) => server.Unreachable).length;
    fill(
      body,
      h("ol", { "aria-label": "Changes" }, Records.flatMap((record) => (record.Changes ?? [null]).map((change) => item(record, change)))),
      unreachable > 0 && h("p", { class: "faint" }, `The records of ${plural(unreachable, "unreachable server")} are missing.`),
      !Records.length && !unreachable && h("p", { class: "faint" }, isOff ? "The audit log is off. Enable it in the servers' configuration." : "The audit log has no change to this object."),
      More && h("p", { class: "faint" }, "For older changes, use ", h("code", {}, "lictor audit-log list"), "."),
    );
  } catch (error) {
    fill(body, h("p", { class: "faint" }, error.status === 403 ? "The audit log needs a token with operator:read and acl:read." : error.message));
  }
}

/** Describe who acted, and from where. */
export const actor = (row) => [who(row), row.Address && ` from ${row.Address}`, row.Node && ` via ${row.Node}`, row.Datacenter && ` in ${row.Datacenter}`];

/** Like `actor`, in a few words. */
export const author = ({ AccessorID, Description, Identity, Origin, Address, Node }) =>
  Identity || Description || (AccessorID ? `token ${AccessorID.slice(0, 8)}` : Address || Node || (ORIGINS[Origin] ?? Origin));

function who({ AccessorID, Description, AuthMethod, Identity, Origin }) {
  const label = AuthMethod ? [`auth method ${AuthMethod}`, Identity].filter(Boolean).join(": ") : Description;
  return AccessorID ? ["token ", h("code", {}, AccessorID), label && [" (", h("b", { dir: "auto" }, label), ")"]] : label || (ORIGINS[Origin] ?? Origin);
}

function item({ Time, Type, Actor, Action, Outcome, Reason, Details }, change) {
  const verb = change && (!change.Before ? "created" : !change.After ? "deleted" : "updated");
  const label = Type === "restore" ? ["Snapshot restored", "warn"] : (VERBS[verb] ?? OUTCOMES[Outcome] ?? [Action]);
  return h(
    "li",
    {},
    h("p", { class: "what" }, badge(...label), change?.Instance ?? Reason, ago(Time)),
    h("p", { class: "faint" }, "by ", actor(Actor)),
    change ? fields(change) : Details && fields({ After: Details }),
  );
}

function fields({ Before = {}, After = {} }) {
  const text = (value) => (typeof value === "string" ? value : JSON.stringify(value, null, 2));
  const side = (tag, values, name) => Object.hasOwn(values, name) && h(tag, {}, text(values[name]));
  return h("dl", {}, Object.keys({ ...Before, ...After }).map((name) => [h("dt", {}, name), h("dd", {}, side("del", Before, name), side("ins", After, name))]));
}
