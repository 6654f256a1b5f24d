// The panel for creating, editing and deleting an intention.
import { get, path, send } from "../api.js";
import { scopeNote } from "../datacenters/scope.js";
import { h, patch } from "../dom.js";
import { shownName } from "../parts/accounts.js";
import { dialog } from "../parts/dialog.js";
import { choice, field, form } from "../parts/form.js";
import { undoForecast } from "../history/deletion.js";
import { historyButton } from "../history/list.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";
import { auditedServices } from "../traffic/live.js";
import { ANY, PAIR, callerOf, effect, ofInstance, unenforced, withJwt } from "./rows.js";
import { confirmIntention } from "./enforcement.js";
import { permissions } from "./permissions.js";
import { preview } from "./preview.js";
import { pairOf } from "./rule.js";
import { liveVerdicts } from "./verdicts.js";

const reference = (name, service) => (service ? `${service}:${name}` : name);
const sourceReference = (row) => `${row.SourcePeer ? `peer:${row.SourcePeer}/` : ""}${reference(row.SourceName, row.SourceService)}`;
const destinationReference = (row) => reference(row.DestinationName, row.DestinationService);
/** Return an intention's ID in the audit log. */
const idOf = (row) => `intention/${sourceReference(row)}/${destinationReference(row)}`;

const confirmRow = (row, before) => confirmIntention(pairOf(row), sourceReference(row), destinationReference(row), before);

const VERBS = { allow: "allows the calls", deny: "denies the calls", requests: "decides by request" };
/** Say that an intention for instances overrides another. */
export const describeOverride = (row) => `The intention ${pairOf(row)} takes precedence, and ${VERBS[effect(row)]}`;

const describeExisting = (row) => `The intention ${pairOf(row)} exists already. To change it, open it in the matrix or the list.`;

/**
 * Show the panel. `given`: an intention, or the `SourceName` and `DestinationName` of a new one. `state`: the current
 * `{intentions, traffic, byDefault, names}`. `live`: a set of callbacks that run when it changes.
 */
export function edit(given, state, live) {
  const isNew = !given.ID;
  let known = given;
  const shown = preview(state);
  const overridden = h("div", { "aria-live": "polite" });
  const action = choice("action", "Action", {
    options: [["allow", "Allowed"], ["deny", "Denied"], ["requests", "By request"]],
    value: isNew && !given.Action ? "allow" : effect(given),
    hint: "By request: HTTP requests are allowed or denied by path and method.",
  });
  const rules = permissions(given.Permissions ?? [{ Action: "allow", HTTP: { PathPrefix: "/" } }]);
  const side = (name, label) =>
    field(name, label, { value: given[name] ?? "", required: true, suggestions: [ANY, ...state.names.map(shownName)], hint: `A service's name, NAMESPACE/ACCOUNT in Kubernetes, or ${ANY} for all${name === "SourceName" ? "; peer:PEER/NAME in a peer" : ""}` });
  const sides = isNew ? [side("SourceName", "From"), side("DestinationName", "To")] : [];
  const ports = field("ports", "Ports", { value: given.Ports?.join(", ") ?? "", hint: "Only these named ports, such as http, metrics. Empty for all." });
  const description = field("description", "Description", { lines: 2, value: given.Description ?? "" });

  const draft = () => {
    const [source, destination] = isNew ? sides.map((one) => one.read().trim()) : [given.SourceName, given.DestinationName];
    const asked = action.read() === "requests";
    const names = ports.read().split(/[\s,]+/).filter(Boolean);
    return {
      ...(isNew ? { SourceName: source, DestinationName: destination } : {}),
      ...(asked ? { Permissions: rules.read() } : { Action: action.read() }),
      ...(names.length || given.Ports ? { Ports: names } : {}),
      ...(given.Meta ? { Meta: given.Meta } : {}),
      Description: description.read().trim(),
    };
  };
  const initial = JSON.stringify(draft());
  const edited = () => JSON.stringify(draft()) !== initial;
  const others = () => state.intentions.filter((one) => one.ID !== given.ID);
  const closing = new AbortController();
  const verdictsFor = liveVerdicts(() => update(), closing.signal);
  const overridesOf = (row) => {
    if (!row.SourceName || !row.DestinationName || ofInstance(row) || !state.intentions.some(ofInstance)) return [];
    const pair = [callerOf(row), row.DestinationName];
    return verdictsFor([pair], state.intentions, { Intentions: [{ ...row, Description: "" }] }).get(PAIR(...pair))?.overrides ?? [];
  };
  const update = () => {
    rules.element.hidden = action.read() !== "requests";
    const full = { ...given, Action: undefined, Permissions: undefined, ...draft() };
    const same = others().filter((one) => idOf(one) !== idOf(full));
    const notes = [same.length < others().length && describeExisting(full), ...overridesOf(full).map((row) => `${describeOverride(row)}.`), auditNote(), withJwt(full) && `Calls are allowed only${withJwt(full)}.`];
    patch(overridden, notes.filter(Boolean).map((text) => h("p", { class: "hint" }, icon("warning"), ` ${text}`)));
    shown.show(state.intentions, full.SourceName && full.DestinationName ? [...same, full] : state.intentions);
  };
  const auditNote = () => unenforced({ ...given, Permissions: undefined, ...draft() }, auditedServices(state.traffic));

  async function save(close) {
    const body = draft();
    const name = `Intention ${pairOf(isNew ? body : given)}`;
    const now = isNew ? null : await reviewed();
    if (now && now.ModifyIndex === given.ModifyIndex && !edited()) toast(`${name} is already saved: nothing has changed`);
    else {
      if (now) await send("PUT", path`/v1/connect/intentions/${given.ID}?refuse-stars`, body);
      else await create(isNew ? body : { ...body, SourceName: sourceReference(given), DestinationName: destinationReference(given), JWT: withJwt({ ...given, Action: body.Action }) ? given.JWT : undefined });
      toast(`${name} ${now ? "saved" : "created"}`);
      confirmRow(isNew ? body : given, now);
    }
    close();
  }

  async function create(body) {
    try {
      await send("POST", "/v1/connect/intentions?refuse-stars", body);
    } catch (error) {
      throw error.reason === "conflict" ? new Error(describeExisting(body)) : error;
    }
  }

  /** Return the stored intention, or null. If the user has not been told of that version, throw instead. */
  async function reviewed() {
    const now = await get(path`/v1/connect/intentions/${given.ID}`, { missing: true });
    if (now?.ModifyIndex === known?.ModifyIndex) return now;
    known = now;
    throw new Error(now ? "Someone else has changed this intention. Save again to overwrite their change." : "Someone else has deleted this intention. Save again to recreate it.");
  }

  const closed = dialog(
    isNew ? "New intention" : pairOf(given),
    (close) => {
      const element = form({
        fields: [...sides, action, rules, ports, description, { element: h("div", { class: "outlook" }, overridden, shown.element), valid: () => true, read: () => null }],
        action: isNew ? "Create" : "Save",
        scope: scopeNote(true),
        submit: () => save(close),
        cancel: close,
        edited,
      });
      element.addEventListener("input", update);
      element.addEventListener("change", update);
      const remove = h("button", { class: "button quiet-danger", type: "button", onclick: async () => (await ask(given, state)) && close() }, icon("remove"), "Delete");
      if (!isNew) element.querySelector(".actions").prepend(remove, historyButton(() => idOf(given)));
      return element;
    },
    { side: true },
  );
  update();
  live.add(update);
  return closed.finally(() => {
    live.delete(update);
    closing.abort();
  });
}

/** Confirm deleting an intention, showing the effect on live calls, then delete that version. Return whether it was deleted. */
async function ask(opened, state) {
  const given = state.intentions.find((one) => one.ID === opened.ID) ?? opened;
  const shown = preview(state);
  shown.show(state.intentions, state.intentions.filter((one) => one.ID !== given.ID));
  const forecast = await undoForecast({ object: idOf(given) });
  return dialog("Delete this intention?", (close) => [
    h("p", {}, h("bdi", {}, pairOf(given)), ` will be decided by other intentions that match, or else by the default. ${forecast}`),
    form({
      fields: [{ element: shown.element, valid: () => true, read: () => null }],
      action: "Delete",
      danger: true,
      scope: scopeNote(true),
      cancel: close,
      submit: async () => {
        await send("PUT", "/v1/batch", [{ Verb: "delete", Intention: { ID: given.ID }, Index: given.ModifyIndex }]);
        toast(`Intention ${pairOf(given)} deleted`);
        confirmRow(given, given);
        close(true);
      },
    }),
  ]);
}
