// Keeps the keyboard's place. If the focused element is removed, hidden or disabled, its container gets the focus.
// Another control would be dangerous there, because the next Enter would press it.

/** The focused element, and then its ancestors. */
let chain = [];
document.addEventListener("focusin", (event) => (chain = event.composedPath().filter((one) => one instanceof Element)));

const isUsable = (element) => element.isConnected && !element.disabled && !element.closest("[hidden], dialog:not([open])");

function keepFocus() {
  const [focused] = chain;
  if (!focused || isUsable(focused) || ![focused, document.body].includes(document.activeElement)) return;
  const container = chain.find((one) => isUsable(one) && one.matches("section, dialog, main")) ?? document.querySelector("dialog[open], main");
  if (!container.hasAttribute("tabindex")) {
    container.tabIndex = -1;
    container.addEventListener("blur", () => container.removeAttribute("tabindex"), { once: true });
  }
  container.focus({ preventScroll: true });
}

new MutationObserver(keepFocus).observe(document.body, { subtree: true, childList: true, attributeFilter: ["hidden", "disabled"] });
