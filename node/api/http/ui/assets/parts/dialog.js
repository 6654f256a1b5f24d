// Dialogs built on the native <dialog>, which traps and restores focus. Escape closes them, but asks first if
// they have unsaved changes.
import { fill, h, uid } from "../dom.js";
import { hasUnsaved } from "../editing/guard.js";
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
    const dismiss = async (event) => {
      event.preventDefault();
      if (await mayDiscard(element)) close();
    };
    fill(
      element,
      h(
        "header",
        {},
        h("h2", { id: name }, title),
        h("button", { class: "quiet", type: "button", "aria-label": "Close", onclick: dismiss }, icon("close")),
      ),
      h("div", { class: "body" }, content(close)),
    );
    element.addEventListener("close", () => {
      element.remove();
      resolve(value);
    });
    element.addEventListener("cancel", (event) => event.target === element && dismiss(event));
    element.addEventListener("keydown", (event) => event.key === "Escape" && dismiss(event)); // browsers let a page refuse only one cancel
    let isPressedOutside = false; // selecting text may end outside too
    element.addEventListener("pointerdown", (event) => (isPressedOutside = isOutside(element, event)));
    element.addEventListener("click", (event) => isPressedOutside && isOutside(element, event) && dismiss(event));
    document.body.append(element);
    element.showModal();
    element.querySelector(".body :is(input:not([type=radio]), :checked, select, textarea, button, a)")?.focus();
  });
}

function isOutside(element, { target, clientX, clientY }) {
  const { left, right, top, bottom } = element.getBoundingClientRect();
  return target === element && (clientX < left || clientX > right || clientY < top || clientY > bottom);
}

/** Return whether the forms within `scope` may be removed: they have no unsaved changes, or the user agrees. */
export const mayDiscard = async (scope) => !hasUnsaved(scope) || confirm("Leave without saving?", "Your unsaved changes will be lost.", "Leave");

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

/** Close the open dialogs; by default, all of them. */
export function closeDialogs(shouldClose = () => true) {
  for (const one of document.querySelectorAll("dialog[open]")) if (shouldClose(one)) one.close();
}
