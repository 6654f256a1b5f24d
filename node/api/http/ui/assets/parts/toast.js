// Short messages at the edge of the page, read out by screen readers. Errors and warnings stay until they are closed.
import { h } from "../dom.js";
import { icon } from "./icon.js";

const SHOWN_MS = 5000;
const ICONS = { good: "check", warn: "warning", bad: "cross", note: "info" };

/** Show a notification: toast("Key saved"). `tone`: good, warn, bad, or note for work in progress. Return `{ close, isOpen }`. */
export function toast(text, tone = "good") {
  const close = () => element.remove();
  const element = h(
    "div",
    { class: `toast ${tone}` },
    icon(ICONS[tone]),
    h("p", {}, text),
    h("button", { class: "quiet", type: "button", "aria-label": "Close the message", onclick: close }, icon("close")),
  );
  document.getElementById("toasts").append(element);
  if (tone === "good") setTimeout(close, SHOWN_MS);
  return { close, isOpen: () => element.isConnected };
}

export const closeToasts = () => document.getElementById("toasts").replaceChildren();
