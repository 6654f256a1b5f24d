// A table with search, sorting and keyboard navigation. Rows are rendered as the user scrolls, so thousands of them
// stay fast.
//
//     const shown = table({
//       label: "Keys",
//       columns: [
//         { title: "Key", cell: (row) => row.Key, sort: (row) => row.Key },        // the first names the row
//         { title: "Flags", cell: (row) => row.Flags, end: true, wide: true },     // end: numbers; wide: not on phones; short: on one line
//       ],
//       key: (row) => row.Key,                        // a row's stable identity
//       text: (row) => `${row.Key} ${row.Flags}`,     // the searchable text
//       open: (row) => path`/ui/keys/${row.Key}`,     // the row's link, or a function that opens it
//       filters: [["Failing", (row) => row.bad]],     // buttons beside the search; a list if there are many
//       empty: () => empty("No keys yet", "…"),
//     });
//     page.root.append(shown.element);
//     shown.update(rows);
import { fill, h, uid } from "../dom.js";
import { filterBar } from "./filters.js";
import { count } from "./format.js";
import { icon } from "./icon.js";

const CHUNK = 80;
const order = new Intl.Collator("en", { numeric: true }).compare;
const fold = (text) => text.normalize("NFKC").toLowerCase();

export function table({ label, columns, key, text, open, filters = [], empty, search = true }) {
  const asked = new URLSearchParams(location.search);
  const held = new Map();
  const texts = new WeakMap();
  let rows = null;
  let limit = CHUNK;
  let sorted = 0;
  let down = false;
  let only = Number(asked.get("only") ?? 0);

  const input = h("input", {
    type: "search", placeholder: `Search ${label.toLowerCase()}`, "aria-label": `Search ${label.toLowerCase()}`,
    value: (search && asked.get("q")) || "", dir: "auto", spellcheck: "false", autocomplete: "off", data: { search: "" },
    oninput: () => again(), onkeydown: (event) => event.key === "ArrowDown" && step(event, 0),
  });
  const show = filterBar(["All", ...filters.map(([title]) => title)], again);
  const found = h("p", { class: "found", role: "status" });
  const heads = columns.map((column, n) =>
    h(
      "th",
      { scope: "col", class: look(column) },
      column.sort
        ? h("button", { type: "button", onclick: () => sortBy(n) }, column.title, icon("down"))
        : column.title || h("span", { class: "unseen" }, "Actions"),
    ),
  );
  const body = h("tbody", { onkeydown: move });
  const grid = h("table", { "aria-label": label }, h("thead", {}, h("tr", {}, heads)), body);
  const more = h("button", { class: "button more", type: "button", onclick: grow });
  const nothing = h("div", {});
  const bar = h(
    "div",
    { class: "bar" },
    search && h("div", { class: "search" }, icon("search"), input),
    filters.length > 0 && show.element,
    found,
  );
  const element = h("section", { class: "list", id: uid("list") }, bar, h("div", { class: "across" }, grid), nothing, more);
  new IntersectionObserver((seen) => seen.some((one) => one.isIntersecting) && grow(), { rootMargin: "600px" }).observe(more);

  function look(column) {
    return [column.end && "end", column.wide && "wide", column.short && "short"].filter(Boolean).join(" ") || null;
  }

  function again(choice = only) {
    only = choice;
    limit = CHUNK;
    const query = new URLSearchParams(location.search);
    for (const [name, value] of [["q", input.value], ["only", only || ""]]) {
      if (value) query.set(name, value);
      else query.delete(name);
    }
    history.replaceState(history.state, "", `${location.pathname}${query.size ? `?${query}` : ""}`);
    draw();
  }

  function sortBy(n) {
    down = sorted === n && !down;
    sorted = n;
    draw();
  }

  function grow() {
    if (!rows || more.hidden) return;
    limit += CHUNK;
    draw();
  }

  function textOf(row) {
    if (!texts.has(row)) texts.set(row, fold(text(row)));
    return texts.get(row);
  }

  function draw() {
    if (!rows) return;
    const words = fold(input.value).split(/\s+/).filter(Boolean);
    const matching = words.length ? rows.filter((row) => words.every((word) => textOf(row).includes(word))) : rows;
    const chosen = only ? matching.filter(filters[only - 1][1]) : [...matching];
    const by = columns[sorted]?.sort;
    if (by) {
      const values = new Map(chosen.map((row) => [row, by(row)]));
      const compare = (a, b) => (typeof a === "number" && typeof b === "number" ? a - b : order(String(a), String(b)));
      chosen.sort((a, b) => (down ? -1 : 1) * compare(values.get(a), values.get(b)));
    }
    heads.forEach((head, n) => head.setAttribute("aria-sort", n === sorted && by ? (down ? "descending" : "ascending") : "none"));
    show.update(only, [matching.length, ...filters.map(([, wanted]) => matching.filter(wanted).length)]);
    place(chosen.slice(0, limit));
    more.hidden = chosen.length <= limit;
    fill(more, `Show more (${count(chosen.length)} total)`);
    fill(found, words.length ? `${count(chosen.length)} found` : "");
    grid.hidden = !chosen.length;
    bar.hidden = !rows.length;
    fill(nothing, !rows.length ? empty?.() : !chosen.length && h("p", { class: "nothing" }, "Nothing matches. ", clear()));
  }

  const clear = () =>
    h("button", { class: "link", type: "button", onclick: () => ((input.value = ""), again(0), input.focus()) }, "Show all");

  /** Render these rows, reusing unchanged ones and preserving focus. */
  function place(wanted) {
    const focus = body.contains(document.activeElement) ? document.activeElement.closest("tr")?.dataset.key : null;
    const kept = new Set();
    let before = body.firstChild;
    for (const row of wanted) {
      const name = String(key(row));
      const mark = JSON.stringify(row);
      let line = held.get(name);
      if (line?.mark !== mark) {
        const made = { mark, element: draft(row, name) };
        if (line) {
          if (before === line.element) before = made.element;
          line.element.replaceWith(made.element);
        }
        held.set(name, (line = made));
      }
      kept.add(name);
      if (line.element === before) before = before.nextSibling;
      else body.insertBefore(line.element, before);
    }
    for (const [name, line] of held) {
      if (kept.has(name)) continue;
      line.element.remove();
      held.delete(name);
    }
    if (focus && !body.contains(document.activeElement)) held.get(focus)?.element.querySelector("a, button")?.focus();
  }

  function draft(row, name) {
    const cells = columns.map((column, n) => {
      const content = column.cell(row);
      if (n || !open) return h(n ? "td" : "th", { scope: n ? null : "row", class: look(column), dir: "auto" }, content);
      const target = typeof open(row) === "string" ? { href: open(row) } : { href: "#", onclick: (event) => (event.preventDefault(), open(row)()) };
      return h("th", { scope: "row", class: look(column) }, h("a", { ...target, class: "row", dir: "auto" }, content));
    });
    return h("tr", { data: { key: name } }, cells);
  }

  function move(event) {
    const lines = [...body.children];
    const at = lines.indexOf(event.target.closest("tr"));
    const to = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: lines.length - 1 }[event.key];
    if (to === undefined || event.target.matches("input, select, textarea")) return;
    if (to < 0) {
      event.preventDefault();
      input.focus();
    } else step(event, to);
  }

  function step(event, to) {
    event.preventDefault();
    body.children[to]?.querySelector("a, button")?.focus();
  }

  return {
    element,
    /** Replace the rows. */
    update(next) {
      rows = next;
      draw();
    },
  };
}
