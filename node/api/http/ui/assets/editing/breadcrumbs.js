// Breadcrumb navigation.
import { fill, h } from "../dom.js";
import { icon } from "../parts/icon.js";

/** Return breadcrumbs. `above` is a list of [address, text], and `here` is the current page's text. */
export const breadcrumbs = (above, here) =>
  fill(
    h("div", { class: "way", role: "navigation", "aria-label": "Breadcrumb" }),
    above.map(([to, text]) => [h("a", { href: to, dir: "auto" }, text), icon("next")]),
    h("b", { dir: "auto", "aria-current": "page" }, here),
  );
