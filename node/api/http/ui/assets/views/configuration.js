// Configuration entries by kind: /ui/configuration, ?kind=KIND&name=NAME, ?new=KIND.
import { create, edit } from "../configuration/editor.js";
import { FORMS } from "../configuration/forms/index.js";
import { KINDS, entryLink, summary } from "../configuration/kinds.js";
import { h } from "../dom.js";
import { NOT_LOADED, worstGap } from "../gaps.js";
import { icon } from "../parts/icon.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";

const INTENTIONS = "service-intentions";

export async function show(page) {
  const query = new URLSearchParams(location.search);
  if (query.has("new")) return create(page, query);
  if (query.has("name")) return edit(page, query.get("kind"), query.get("name"));
  return list(page);
}

async function list(page) {
  const found = { others: null, intentions: null };
  const gaps = { others: NOT_LOADED, intentions: NOT_LOADED };
  page.title("Configuration", h("a", { class: "button primary", href: "/ui/configuration?new" }, icon("add"), "New entry"));
  const entries = table({
    label: "Configuration entries",
    columns: [
      { title: "Name", cell: (row) => row.Name, sort: (row) => row.Name },
      { title: "Kind", cell: (row) => KINDS[row.Kind]?.label ?? row.Kind, sort: (row) => row.Kind },
      { title: "Summary", cell: (row) => h("span", { class: "faint" }, summary(row)), wide: true },
    ],
    key: (row) => `${row.Kind}/${row.Name}`,
    text: (row) => JSON.stringify(row),
    open: (row) => entryLink(row.Kind, row.Name),
    filters: Object.entries(KINDS).map(([kind, { label }]) => [label, (row) => row.Kind === kind]),
    empty: (gap) => empty(gap, "No configuration entries yet", "Entries set a service's protocol, and route its traffic by path, by weight, or to a failover service."),
  });
  const shortcuts = [...FORMS.keys()].map((kind) => h("a", { href: `/ui/configuration?new=${kind}` }, KINDS[kind].label));
  page.root.append(h("div", { class: "shortcuts", role: "group", "aria-label": "Create an entry" }, h("span", { class: "faint" }, "Create:"), shortcuts), entries.element);
  const draw = () => found.others && entries.update([...found.others, ...(found.intentions ?? [])], worstGap(gaps.others, gaps.intentions));
  await Promise.all([
    page.follow("/v1/config/", (rows, gap) => {
      gaps.others = gap;
      found.others = rows.filter((row) => row.Kind !== INTENTIONS);
      draw();
    }),
    page.follow(`/v1/config/${INTENTIONS}`, (rows, gap) => {
      gaps.intentions = gap;
      found.intentions = rows;
      draw();
    }),
  ]);
}
