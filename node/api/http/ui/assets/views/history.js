// The history view: all recent changes. It is where a deleted object can still be found.
import { fill, h } from "../dom.js";
import { historyList } from "../history/list.js";

export async function show(page) {
  const results = h("section", { class: "card" });
  const prefix = h("input", { type: "search", "aria-label": "Objects that start with", placeholder: "key/app/ or intention/" });
  const until = h("input", { type: "datetime-local", step: 1 });
  let search = new AbortController();

  function draw(event) {
    event?.preventDefault();
    search.abort();
    search = new AbortController();
    fill(results, historyList({ prefix: prefix.value.trim(), until: until.value && new Date(until.value).toISOString() }, AbortSignal.any([search.signal, page.signal])));
  }

  page.title("History");
  page.root.append(h("form", { class: "with-action", role: "search", onsubmit: draw }, prefix, h("label", { class: "with-action" }, "Before", until), h("button", { class: "button" }, "Filter")), results);
  draw();
}
