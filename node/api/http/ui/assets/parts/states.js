// The empty, error and loading states of a view.
import { access, offerToken, token } from "../api.js";
import { h } from "../dom.js";
import { icon } from "./icon.js";

/**
 * The empty state: `hint` (text and nodes) explains how to add content. If ACLs filtered the results, say so instead.
 */
export function empty(title, ...hint) {
  if (!access.cut) return h("div", { class: "state" }, icon("info"), h("h2", {}, title), h("p", {}, ...hint));
  const [heading, message] = token.get()
    ? ["Your token cannot read anything here", "It lacks the permissions for this page."]
    : ["A token is required", "ACLs are enabled, and anonymous users cannot view this page."];
  const button = h("button", { class: "button primary", type: "button", onclick: () => offerToken() }, token.get() ? "Use another token" : "Use a token");
  return h("div", { class: "state" }, icon("access"), h("h2", {}, heading), h("p", {}, message), button);
}

/** The error state. `retry`: a function that retries. */
export function failed(error, retry) {
  const isForbidden = error.status === 403;
  return h(
    "div",
    { class: "state bad", role: "alert" },
    icon(isForbidden ? "access" : "cross"),
    h("h2", {}, isForbidden ? "Permission denied" : error.status === 404 ? "Not found" : "Something went wrong"),
    h("p", {}, error.message),
    retry && h("button", { class: "button", type: "button", onclick: retry }, "Try again"),
  );
}

/** Shown if the first response is slow. */
export const loading = () => h("div", { class: "loading", role: "status" }, h("span", {}, "Loading…"));
