// The empty, error and loading states of a view.
import { offerToken, token } from "../api.js";
import { h } from "../dom.js";
import { icon } from "./icon.js";

/** The empty state: `hint` (text and nodes) explains how to add content. If the response has a `gap`, say that instead. */
export function empty(gap, title, ...hint) {
  if (!gap) return h("div", { class: "state" }, icon("info"), h("h2", {}, title), h("p", {}, ...hint));
  if (!gap.isHidden) return h("div", { class: "state" }, icon("info"), h("h2", {}, "Unknown"), h("p", {}, gap.text));
  const button = h("button", { class: "button primary", type: "button", onclick: () => offerToken() }, token.get() ? "Use another token" : "Use a token");
  const [heading, message] = token.get() ? ["Hidden from your token", gap.text] : ["A token is required", "ACLs are enabled, and anonymous users cannot view this page."];
  return h("div", { class: "state" }, icon("access"), h("h2", {}, heading), h("p", {}, message), button);
}

/** Like `empty`, in one line of a card. */
export const none = (gap, ...text) => h("p", { class: "faint" }, gap ? gap.text : text);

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
