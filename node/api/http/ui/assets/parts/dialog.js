// Dialogs built on the native <dialog>, which traps and restores focus. Escape closes them.
import { fill, h, uid } from "../dom.js";
import { icon } from "./icon.js";

/**
 * Show a dialog and return a promise of the value given to `close`; undefined if it was dismissed.
 *
 *     await dialog("New key", (close) => [h("p", {}, "…"), h("button", { onclick: () => close(true) }, "Done")]);
 *
 * `side`: show it as a side panel.
 */
export function dialog(title, content, { side = false } = {}) {
  const name = uid("dialog");
  const element = h("dialog", { class: side ? "panel" : null, "aria-labelledby": name });
  return new Promise((resolve) => {
    let value;
    const close = (result) => {
      value = result;
      element.close();
    };
    fill(
      element,
      h(
        "header",
        {},
        h("h2", { id: name }, title),
        h("button", { class: "quiet", type: "button", "aria-label": "Close", onclick: () => close() }, icon("close")),
      ),
      h("div", { class: "body" }, content(close)),
    );
    element.addEventListener("close", () => {
      element.remove();
      resolve(value);
    });
    element.addEventListener("click", (event) => event.target === element && close());
    document.body.append(element);
    element.showModal();
    element.querySelector(".body :is(input, select, textarea, button, a)")?.focus();
  });
}

/** Ask for confirmation, and return whether the user agreed. `action` is the button's label; `scope`, a `scopeNote`. */
export const confirm = async (title, text, action, { danger = false, scope } = {}) =>
  (await dialog(title, (close) => [
    h("p", {}, text),
    scope,
    h(
      "div",
      { class: "actions" },
      h("button", { class: "button", type: "button", onclick: () => close() }, "Cancel"),
      h("button", { class: `button ${danger ? "danger" : "primary"}`, type: "button", onclick: () => close(true) }, action),
    ),
  ])) === true;

// Close open dialogs on navigation.
addEventListener("lictor:navigate", () => document.querySelectorAll("dialog[open]").forEach((one) => one.close()));
