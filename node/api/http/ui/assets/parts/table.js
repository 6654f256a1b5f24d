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
const foldCase = (text) => text.normalize("NFKC").toLowerCase();

export function table({ label, columns, key, text, open, filters = [], empty, search = true }) {
  const params = new URLSearchParams(location.search);
  const rendered = new Map();
  const texts = new WeakMap();
  let rows = null;
  let limit = CHUNK;
  let sortColumn = 0;
  let descending = false;
  const askedFilter = Number(params.get("only")); // it may be meant for another table on the page
  let filterIndex = filters[askedFilter - 1] ? askedFilter : 0;

  const input = h("input", {
    type: "search", placeholder: `Search ${label.toLowerCase()}`, "aria-label": `Search ${label.toLowerCase()}`,
    value: (search && params.get("q")) || "", dir: "auto", spellcheck: "false", autocomplete: "off", data: { search: "" },
    oninput: () => applyFilters(), onkeydown: (event) => event.key === "ArrowDown" && focusRow(event, 0),
  });
  const show = filterBar(["All", ...filters.map(([title]) => title)], applyFilters);
  const found = h("p", { class: "found", role: "status" });
  const heads = columns.map((column, n) =>
    h(
      "th",
      { scope: "col", class: cellClass(column) },
      column.sort
        ? h("button", { type: "button", onclick: () => sortBy(n) }, column.title, icon("down"))
        : column.title || h("span", { class: "unseen" }, "Actions"),
    ),
  );
  const body = h("tbody", { onkeydown: onKeyDown });
  const grid = h("table", { "aria-label": label }, h("thead", {}, h("tr", {}, heads)), body);
  const more = h("button", { class: "button more", type: "button", onclick: showMore });
  const nothing = h("div", {});
  const bar = h(
    "div",
    { class: "bar" },
    search && h("div", { class: "search" }, icon("search"), input),
    filters.length > 0 && show.element,
    found,
  );
  const element = h("section", { class: "list", id: uid("list") }, bar, h("div", { class: "across" }, grid), nothing, more);
  new IntersectionObserver((seen) => seen.some((one) => one.isIntersecting) && showMore(), { rootMargin: "600px" }).observe(more);

  function cellClass(column) {
    return [column.end && "end", column.wide && "wide", column.short && "short"].filter(Boolean).join(" ") || null;
  }

  function applyFilters(choice = filterIndex) {
    filterIndex = choice;
    limit = CHUNK;
    const query = new URLSearchParams(location.search);
    for (const [name, value] of [["q", input.value], ["only", filterIndex || ""]]) {
      if (value) query.set(name, value);
      else query.delete(name);
    }
    history.replaceState(history.state, "", `${location.pathname}${query.size ? `?${query}` : ""}`);
    draw();
  }

  function sortBy(n) {
    descending = sortColumn === n && !descending;
    sortColumn = n;
    draw();
  }

  function showMore() {
    if (!rows || more.hidden) return;
    limit += CHUNK;
    draw();
  }

  function textOf(row) {
    if (!texts.has(row)) texts.set(row, foldCase(text(row)));
    return texts.get(row);
  }

  function draw() {
    if (!rows) return;
    const words = foldCase(input.value).split(/\s+/).filter(Boolean);
    const matching = words.length ? rows.filter((row) => words.every((word) => textOf(row).includes(word))) : rows;
    const chosen = filterIndex ? matching.filter(filters[filterIndex - 1][1]) : [...matching];
    const by = columns[sortColumn]?.sort;
    if (by) {
      const values = new Map(chosen.map((row) => [row, by(row)]));
      const compare = (a, b) => (typeof a === "number" && typeof b === "number" ? a - b : order(String(a), String(b)));
      chosen.sort((a, b) => (descending ? -1 : 1) * compare(values.get(a), values.get(b)));
    }
    heads.forEach((head, n) => head.setAttribute("aria-sort", n === sortColumn && by ? (descending ? "descending" : "ascending") : "none"));
    show.update(filterIndex, [matching.length, ...filters.map(([, wanted]) => matching.filter(wanted).length)]);
    renderRows(chosen.slice(0, limit));
    more.hidden = chosen.length <= limit;
    fill(more, `Show more (${count(chosen.length)} total)`);
    fill(found, words.length ? `${count(chosen.length)} found` : "");
    grid.hidden = !chosen.length;
    bar.hidden = !rows.length;
    fill(nothing, !rows.length ? empty?.() : !chosen.length && h("p", { class: "nothing" }, "Nothing matches. ", clear()));
  }

  const clear = () =>
    h("button", { class: "link", type: "button", onclick: () => ((input.value = ""), applyFilters(0), input.focus()) }, "Show all");

  /** Render these rows, reusing unchanged ones and preserving focus. */
  function renderRows(wanted) {
    const focus = body.contains(document.activeElement) ? document.activeElement.closest("tr")?.dataset.key : null;
    const visibleKeys = new Set();
    let before = body.firstChild;
    for (const row of wanted) {
      const name = String(key(row));
      const signature = JSON.stringify(row);
      let line = rendered.get(name);
      if (line?.signature !== signature) {
        const created = { signature, element: createRow(row, name) };
        if (line) {
          if (before === line.element) before = created.element;
          line.element.replaceWith(created.element);
        }
        rendered.set(name, (line = created));
      }
      visibleKeys.add(name);
      if (line.element === before) before = before.nextSibling;
      else body.insertBefore(line.element, before);
    }
    for (const [name, line] of rendered) {
      if (visibleKeys.has(name)) continue;
      line.element.remove();
      rendered.delete(name);
    }
    if (focus && !body.contains(document.activeElement)) rendered.get(focus)?.element.querySelector("a, button")?.focus();
  }

  function createRow(row, name) {
    const cells = columns.map((column, n) => {
      const content = column.cell(row);
      if (n || !open) return h(n ? "td" : "th", { scope: n ? null : "row", class: cellClass(column), dir: "auto" }, content);
      const target = typeof open(row) === "string" ? { href: open(row) } : { href: "#", onclick: (event) => (event.preventDefault(), open(row)()) };
      return h("th", { scope: "row", class: cellClass(column) }, h("a", { ...target, class: "row", dir: "auto" }, content));
    });
    return h("tr", { data: { key: name } }, cells);
  }

  function onKeyDown(event) {
    const lines = [...body.children];
    const at = lines.indexOf(event.target.closest("tr"));
    const to = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: lines.length - 1 }[event.key];
    if (to === undefined || event.target.matches("input, select, textarea")) return;
    if (to < 0) {
      event.preventDefault();
      input.focus();
    } else focusRow(event, to);
  }

  function focusRow(event, to) {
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
