// A button that writes the intention to allow denied calls.
import { get, path, send } from "../api.js";
import { globalScope, scopeNote } from "../datacenters/scope.js";
import { h } from "../dom.js";
import { decider, effect, locate, sourceOf } from "../intentions/decide.js";
import { pairOf } from "../intentions/editor.js";
import { summary } from "../intentions/permissions.js";
import { badge } from "../parts/badge.js";
import { confirm, dialog } from "../parts/dialog.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";

const REPORT_DELAY_MS = 15000;
const allowed = new Map();

const granted = () => h("p", { class: "granted" }, badge("Allowed, starting with the next call", "good"));

/** Return a button "Allow web to call api", or null where no intention would help. */
export function allowButton({ Source, Destination, RefusedBy }) {
  if (!["denied", ""].includes(RefusedBy.Reason) || locate(Destination).service !== Destination) return null;
  const pair = `${Source}\n${Destination}`;
  // Sidecar reports lag by a few seconds, so the pair still appears denied until its next call is reported.
  if (Date.now() - (allowed.get(pair) ?? 0) < REPORT_DELAY_MS) return granted();
  const onClick = async (event) => {
    const button = event.currentTarget;
    button.disabled = true;
    try {
      if (!(await allow(Source, Destination))) return;
      allowed.set(pair, Date.now());
      toast(`${Source} may call ${Destination}`);
      button.replaceWith(granted());
    } catch (error) {
      toast(error.message, "bad");
    } finally {
      button.disabled = false;
    }
  };
  const label = `Allow ${Source} to call ${Destination}`;
  return h("button", { class: "button primary allow", type: "button", title: label, onclick: onClick }, icon("check"), h("span", { dir: "auto" }, label));
}

/** Allow a pair by the intentions as they are now, since a sidecar's report may be stale. Return whether it is allowed. */
async function allow(source, destination) {
  const read = async () => Object.values(await get(path`/v1/connect/intentions/match?by=destination&name=${destination}`))[0];
  const rows = await read();
  const matching = decider(rows)(source, destination);
  if (matching?.Ports) throw new Error(`The intention ${pairOf(matching)} is limited to named ports. Change them in Intentions.`);
  if (matching && effect(matching) === "allow") return true;
  const exact = matching?.SourceName === locate(source).service && matching.DestinationName === destination ? matching : null;
  // Once a pair's own denial is changed to allow, it also overrides the next intention that matches.
  const overridden = exact?.Action === "deny" ? decider(rows.filter((row) => row !== exact))(source, destination) : matching;
  if (overridden?.Permissions?.length) return explainPermissions(overridden);
  const question = `Allow ${source} to call ${destination}?`;
  const outcome = exact ? "It will be changed to allow them." : "A new one for exactly this pair will take precedence.";
  const text = matching ? `The intention ${pairOf(matching)} denies these calls. ${outcome}` : "An intention for this pair will be created.";
  if ((matching || globalScope()) && !(await confirm(question, text, "Allow", { scope: scopeNote(true) }))) return false;
  // If the intentions changed while the dialog was open, decide again.
  if (JSON.stringify(await read()) !== JSON.stringify(rows)) return allow(source, destination);
  const body = { SourceName: sourceOf(source), DestinationName: destination, Action: "allow", JWT: exact?.JWT ?? overridden?.JWT };
  // Both requests fail if the pair's intention was changed concurrently.
  if (exact) await send("PUT", "/v1/batch", [{ Index: exact.ModifyIndex, Intention: { ...body, ID: exact.ID, Description: exact.Description, Meta: exact.Meta } }]);
  else await send("POST", "/v1/connect/intentions", body);
  return true;
}

/** Explain why a pair is not simply allowed; return false. */
async function explainPermissions(intention) {
  await dialog("Requests are decided by permissions", () => [
    h("p", {}, "The intention ", h("bdi", {}, pairOf(intention)), " has permissions. Allowing all calls would also allow every request that they deny, so edit the intentions instead."),
    h("ol", {}, intention.Permissions.map((one) => h("li", {}, `${one.Action} `, h("bdi", {}, summary(one))))),
    h("div", { class: "actions" }, h("a", { class: "button primary", href: "/ui/intentions" }, "Open intentions")),
  ]);
  return false;
}
