// The history view: all recent changes. It is where a deleted object can still be found. Its URL has the filters and the page.
import { inDatacenter } from "../datacenters/selected.js";
import { fill, h } from "../dom.js";
import { historyList } from "../history/list.js";
import { icon } from "../parts/icon.js";

const TYPING_MS = 300;
/** By their name in the URL: a label, and the kinds of /v1/history. */
const KINDS = new Map([
  ["", ["All kinds"]],
  ["keys", ["Keys", "key"]],
  ["intentions", ["Intentions", "intention", "service-intentions"]],
  ["configuration", ["Configuration", "config-entry", "setting", "peering"]],
  ["access", ["Access control", "policy", "role", "token", "auth-method", "binding-rule", "join-token", "revocation"]],
  ["catalog", ["Services and nodes", "service", "node"]],
  ["checks", ["Health checks", "check"]],
  ["cluster", ["Elections and events", "raft", "ca", "action", "event"]],
  ["queries", ["Prepared queries", "prepared-query"]],
  ["canaries", ["Canaries", "canary"]],
]);

/** Return a time as the value of a `datetime-local` input; empty if it is invalid. */
function localText(text) {
  const time = new Date(text ?? "");
  return Number.isNaN(time.getTime()) ? "" : new Date(time - time.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

export async function show(page) {
  const asked = new URLSearchParams(location.search);
  const typed = { type: "search", dir: "auto", spellcheck: "false", autocomplete: "off", oninput: soon };
  const search = h("input", { ...typed, "aria-label": "Search objects", placeholder: "Search objects", value: asked.get("q"), data: { search: "" } });
  const author = h("input", { ...typed, "aria-label": "Author", placeholder: "Author", value: asked.get("author") });
  const kind = h("select", { "aria-label": "Kind", onchange: soon }, [...KINDS].map(([value, [label]]) => h("option", { value, selected: value === asked.get("kind") }, label)));
  const until = h("input", { type: "datetime-local", step: 1, value: localText(asked.get("until")), onchange: soon });
  const results = h("section", { class: "card" });
  let listing = new AbortController();
  let timer;

  const untilTime = () => until.value && new Date(until.value).toISOString();

  function link(before) {
    const fields = { q: search.value.trim(), kind: kind.value, author: author.value.trim(), until: untilTime(), before };
    const query = new URLSearchParams(Object.entries(fields).filter(([, value]) => value));
    return `/ui/history${query.size ? `?${query}` : ""}`;
  }

  function soon() {
    clearTimeout(timer);
    timer = setTimeout(() => {
      history.replaceState(history.state, "", inDatacenter(link("")));
      draw("");
    }, TYPING_MS);
  }

  function draw(before) {
    listing.abort();
    listing = new AbortController();
    const kinds = KINDS.get(kind.value).slice(1).map((name) => ["kind", name]);
    const filters = [["search", search.value], ["author", author.value], ["until", untilTime()], ...kinds];
    fill(results, historyList(filters, AbortSignal.any([listing.signal, page.signal]), { pageLink: link, before }));
  }

  page.signal.addEventListener("abort", () => clearTimeout(timer));
  page.title("History");
  page.root.append(h("div", { class: "bar history-filters", role: "search" }, h("div", { class: "search" }, icon("search"), search), kind, author, h("label", {}, "Before", until)), results);
  draw(asked.get("before") ?? "");
}
