// Short messages at the edge of the page, read out by screen readers. Errors stay until they are closed.
import { h } from "../dom.js";
import { icon } from "./icon.js";

const SHOWN_MS = 5000;

/** Show a notification: toast("Key saved"). `tone`: good or bad. */
export function toast(text, tone = "good") {
  const close = () => element.remove();
  const element = h(
    "div",
    { class: `toast ${tone}` },
    icon(tone === "bad" ? "cross" : "check"),
    h("p", {}, text),
    h("button", { class: "quiet", type: "button", "aria-label": "Close the message", onclick: close }, icon("close")),
  );
  document.getElementById("toasts").append(element);
  if (tone !== "bad") setTimeout(close, SHOWN_MS);
}
