// Elements for HTML (`h`) and SVG (`s`). A string child always becomes a text node, so markup in a name stays
// text.
//
//     h("a", {class: "button", href: "/ui/keys", onclick: open}, "Keys", count && h("b", {}, count))
//
// Attributes: null, undefined and false omit one, true sets an empty one; `on…` takes a function, `style` an
// object of custom properties, `data` an object of data attributes. Children: nodes, texts, numbers, lists of them;
// null, undefined and false are skipped. An `href` that starts with /ui/ stays in the selected datacenter.
import { inDatacenter } from "./datacenters/selected.js";

const SVG = "http://www.w3.org/2000/svg";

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
      if (value) element.addEventListener(name.slice(2), value);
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

/** Replace what an element contains. */
export function fill(element, ...children) {
  element.replaceChildren(...nodes(children));
  return element;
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
