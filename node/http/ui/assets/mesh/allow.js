// A button that writes the intention to allow denied calls.
import { get, path, send } from "../api.js";
import { h } from "../dom.js";
import { decider, effect } from "../intentions/decide.js";
import { pairOf } from "../intentions/editor.js";
import { summary } from "../intentions/permissions.js";
import { badge } from "../parts/badge.js";
import { confirm, dialog } from "../parts/dialog.js";
import { icon } from "../parts/icon.js";
import { toast } from "../parts/toast.js";

const REPORTED_MS = 15000;
const allowed = new Map();

const granted = () => h("p", { class: "granted" }, badge("Allowed from the next call", "good"));

/** Return a button "Allow web to call api", or null where no intention would help. */
export function allowButton({ Source, Destination, RefusedBy }) {
  if (!["denied", ""].includes(RefusedBy.Reason)) return null;
  const pair = `${Source}\n${Destination}`;
  // Sidecar reports lag by a few seconds, so the pair still appears denied until its next call is reported.
  if (Date.now() - (allowed.get(pair) ?? 0) < REPORTED_MS) return granted();
  const act = async (event) => {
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
  const words = `Allow ${Source} to call ${Destination}`;
  return h("button", { class: "button primary allow", type: "button", title: words, onclick: act }, icon("check"), h("span", { dir: "auto" }, words));
}

/** Allow a pair by the intentions as they are now, since a sidecar's report may be stale. Return whether it is allowed. */
async function allow(source, destination) {
  const [rows] = Object.values(await get(path`/v1/connect/intentions/match?by=destination&name=${destination}`));
  const deciding = decider(rows)(source, destination);
  if (deciding && effect(deciding) === "allow") return true;
  const own = deciding?.SourceName === source && deciding.DestinationName === destination ? deciding : null;
  // Once a pair's own denial is changed to allow, it also overrides the next intention that matches.
  const overridden = own?.Action === "deny" ? decider(rows.filter((row) => row !== own))(source, destination) : deciding;
  if (overridden?.Permissions?.length) return explainPermissions(overridden);
  const question = `Allow ${source} to call ${destination}?`;
  const outcome = own ? "It will be changed to allow them." : "A new one for exactly this pair will take precedence.";
  if (deciding && !(await confirm(question, `The intention ${pairOf(deciding)} denies these calls. ${outcome}`, "Allow"))) return false;
  const body = { SourceName: source, DestinationName: destination, Action: "allow", JWT: own?.JWT ?? overridden?.JWT };
  // Both requests fail if the pair's intention was changed concurrently.
  if (own) await send("PUT", "/v1/batch", [{ Index: own.ModifyIndex, Intention: { ...body, ID: own.ID, Description: own.Description, Meta: own.Meta } }]);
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
