// Elements for HTML (`h`) and SVG (`s`). A string child always becomes a text node, so markup in a name stays
// text.
//
//     h("a", {class: "button", href: "/ui/keys", onclick: open}, "Keys", count && h("b", {}, count))
//
// Attributes: null, undefined and false omit one, true sets an empty one; `on…` takes a function, `style` an
// object of custom properties, `data` an object of data attributes. Children: nodes, texts, numbers, lists of them;
// null, undefined and false are skipped. An `href` that starts with /ui/ stays in the selected datacenter.
// An `onclick` or `onsubmit` that returns a promise does not run again until that has settled; see action.js.
import { act } from "./action.js";
import { inDatacenter } from "./datacenters/selected.js";

const SVG = "http://www.w3.org/2000/svg";
/** Each element's handlers by event type, so that `patch` can exchange them. */
const handlers = new WeakMap();

export const h = (tag, attributes, ...children) => build(document.createElement(tag), attributes, children);
export const s = (tag, attributes, ...children) => build(document.createElementNS(SVG, tag), attributes, children);

function build(element, attributes, children) {
  set(element, attributes);
  element.append(...nodes(children));
  return element;
}

/** Set attributes of an element as `h` does. */
export function set(element, attributes) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith("on")) {
      if (value) listen(element, name.slice(2), value);
    } else if (name === "style") {
      for (const [property, one] of Object.entries(value)) element.style.setProperty(property, one);
    } else if (name === "data") {
      Object.assign(element.dataset, value);
    } else if (name === "value" && "value" in element) {
      element.value = value ?? "";
    } else if (value === null || value === undefined || value === false) {
      element.removeAttribute(name);
    } else if (name === "href" && String(value).startsWith("/ui/")) {
      element.setAttribute(name, inDatacenter(value));
    } else {
      element.setAttribute(name, value === true ? "" : String(value));
    }
  }
  return element;
}

function listen(element, type, handler) {
  handlers.set(element, { ...handlers.get(element), [type]: handler });
  element.addEventListener(type, dispatch);
}

function dispatch(event) {
  const handler = handlers.get(event.currentTarget)?.[event.type];
  if (handler && ["click", "submit"].includes(event.type)) act(event, handler);
  else handler?.(event);
}

/** Replace what an element contains. For live updates, use `patch`. */
export function fill(element, ...children) {
  element.replaceChildren(...nodes(children));
  return element;
}

/**
 * Like `fill`, but change the nodes that are there, so that the focus, a click in progress and selected text survive.
 * The new children serve only as a pattern: keep no reference to them, not even in their handlers.
 */
export function patch(element, ...children) {
  patchChildren(element, nodes(children));
  return element;
}

function patchChildren(parent, wanted) {
  const unused = Map.groupBy(parent.childNodes, identityOf);
  const kept = wanted.map((pattern) => unused.get(identityOf(pattern))?.shift() ?? pattern);
  for (const node of [...unused.values()].flat()) node.remove();
  arrange(parent, kept);
  kept.forEach((node, n) => node === wanted[n] || patchNode(node, wanted[n]));
}

/** Put these nodes into `parent` in this order, around the one that has the focus, which would lose it if it moved. */
export function arrange(parent, children) {
  let next = parent.firstChild;
  for (const node of children) {
    if (node === next || (node.parentNode === parent && node.contains(document.activeElement))) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** A control never turns into another one: it is known by its `data-key`, target or label, and so is its list item. */
function identityOf(node) {
  if (!(node instanceof Element)) return "";
  const control = node.matches("li") ? node.querySelector("a, button") : node.matches("a, button") && node;
  return `${node.tagName} ${node.dataset.key ?? (control ? (control.getAttribute("href") ?? control.ariaLabel ?? control.textContent) : "")}`;
}

function patchNode(node, pattern) {
  if (!(node instanceof Element)) {
    if (node.data !== pattern.data) node.data = pattern.data;
    return;
  }
  for (const name of new Set([...node.getAttributeNames(), ...pattern.getAttributeNames()])) {
    const value = pattern.getAttribute(name);
    if (name === "open" || value === node.getAttribute(name)) continue; // the user opens and closes details
    if (name === "tabindex" && node === document.activeElement) continue; // it would lose the focus
    if (name === "style") node.style.cssText = pattern.style.cssText; // the page's policy forbids the attribute
    else if (value === null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  handlers.delete(node);
  for (const [type, handler] of Object.entries(handlers.get(pattern) ?? {})) listen(node, type, handler);
  patchChildren(node, [...pattern.childNodes]);
}

function nodes(children) {
  return children
    .flat(Infinity)
    .filter((one) => one !== null && one !== undefined && one !== false)
    .map((one) => (one instanceof Node ? one : document.createTextNode(String(one))));
}

let ids = 0;
/** Return a unique element ID, for use with `for` or `aria-…`. */
export const uid = (name) => `${name}-${++ids}`;
