// A table with search, sorting and keyboard navigation. Rows are rendered as the user scrolls, so thousands of them
// stay fast.
//
//     const shown = table({
//       label: "Keys",
//       columns: [
//         { title: "Key", cell: (row) => row.Key, sort: (row) => row.Key },        // the first names the row
//         { title: "Flags", cell: (row, gap) => figure(gap, row.Flags), end: true },    // end: a figure
//         { title: "Lock", cell: (row) => row.Session, wide: true },               // wide: not on phones; short: on one line
//       ],
//       key: (row) => row.Key,                        // a row's stable identity
//       text: (row) => `${row.Key} ${row.Flags}`,     // the searchable text
//       open: (row) => path`/ui/keys/${row.Key}`,     // the row's link, or a function that opens it
//       filters: [["Failing", (row) => row.bad]],     // buttons beside the search; a list if there are many
//       empty: (gap) => empty(gap, "No keys yet", "…"),
//     });
//     page.root.append(shown.element);
//     shown.update(rows, gap);
import { arrange, fill, h, patch, uid } from "../dom.js";
import { gapOfRow, worstGap } from "../gaps.js";
import { figureText, requireFigure } from "./figure.js";
import { filterBar } from "./filters.js";
import { count } from "./format.js";
import { icon } from "./icon.js";

const CHUNK = 80;
const order = new Intl.Collator("en", { numeric: true }).compare;
const foldCase = (text) => text.normalize("NFKC").toLowerCase();

/** Return the number of a search's results in words. */
export const foundText = (gap, number) => figureText(gap, number, () => `${count(number)} found`);

export function table({ label, columns, key, text, open, filters = [], empty, search = true }) {
  const params = new URLSearchParams(location.search);
  let rendered = new Map();
  const texts = new WeakMap();
  let rows = null;
  let gap = null;
  let filterGap = null;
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
  const grid = h("table", { "aria-label": label, hidden: true }, h("thead", {}, h("tr", {}, heads)), body);
  const more = h("button", { class: "button more", type: "button", hidden: true, onclick: showMore });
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

  /** `isUpdate`: the rows have changed, and not the user's choices. */
  function draw(isUpdate = false) {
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
    show.update(filterIndex, [[gap, matching.length], ...filters.map(([, wanted]) => [filterGap, matching.filter(wanted).length])]);
    const visible = chosen.slice(0, limit);
    renderRows(isUpdate && body.matches(":hover") ? inShownOrder(visible) : visible);
    more.hidden = chosen.length <= limit;
    fill(more, `Show more (${count(chosen.length)} total)`);
    const chosenGap = filterIndex ? filterGap : gap;
    fill(found, words.length > 0 && foundText(chosenGap, chosen.length));
    grid.hidden = !chosen.length;
    bar.hidden = !rows.length;
    patch(nothing, !rows.length ? empty?.(gap) : !chosen.length && h("p", { class: "nothing" }, chosenGap ? "Nothing visible matches. " : "Nothing matches. ", clear()));
  }

  const clear = () =>
    h("button", { class: "link", type: "button", onclick: () => ((input.value = ""), applyFilters(0), input.focus()) }, "Show all");

  /** Rows that are sorted by a changing figure stay in place while the user points at them. */
  function inShownOrder(wanted) {
    const byKey = new Map(wanted.map((row) => [String(key(row)), row]));
    const shown = [...body.children].map((line) => byKey.get(line.dataset.key));
    return shown.length === wanted.length && shown.every(Boolean) ? shown : wanted;
  }

  /** Render these rows. A row keeps its element, and is patched only if it has changed. */
  function renderRows(wanted) {
    const before = rendered;
    rendered = new Map();
    for (const row of wanted) {
      const name = String(key(row));
      const signature = JSON.stringify([row, gap]);
      const line = before.get(name);
      if (line && line.signature !== signature) patch(line.element, cellsOf(row));
      rendered.set(name, { signature, element: line?.element ?? h("tr", { data: { key: name } }, cellsOf(row)) });
    }
    for (const [name, line] of before) if (!rendered.has(name)) line.element.remove();
    arrange(body, [...rendered.values()].map((line) => line.element));
  }

  function cellsOf(row) {
    return columns.map((column, n) => {
      const content = column.cell(row, gapOfRow(gap));
      if (column.end) requireFigure(content);
      if (n || !open) return h(n ? "td" : "th", { scope: n ? null : "row", class: cellClass(column), dir: "auto" }, content);
      const target = typeof open(row) === "string" ? { href: open(row) } : { href: "#", onclick: (event) => (event.preventDefault(), open(row)()) };
      return h("th", { scope: "row", class: cellClass(column) }, h("a", { ...target, class: "row", dir: "auto" }, content));
    });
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
    /** Replace the rows. `nextGap`: what they lack; see gaps.js. `others`: the gaps of further responses that the filters use. */
    update(next, nextGap, ...others) {
      rows = next;
      gap = nextGap;
      filterGap = worstGap(gap, ...others);
      draw(true);
    },
  };
}
