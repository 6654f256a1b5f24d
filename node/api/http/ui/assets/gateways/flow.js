// Draws listener → route → service. Each listener is a branch with its routes to the right, or below on a phone.
//
// A branch is `{ id, head, routes }`. `head` describes the listener, and `routes` are as in /v1/mesh/gateways.
import { path } from "../api.js";
import { entryLink } from "../configuration/kinds.js";
import { inDatacenter } from "../datacenters/selected.js";
import { h, patch } from "../dom.js";
import { tag } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { filterBar } from "../parts/filters.js";
import { count, perSecond, plural } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { renderIfChanged, renderKeyed } from "../parts/keyed.js";
import { kindLabel } from "../parts/kinds.js";
import { errorShare, explanation, hasErrors, isDegraded, isFailing, partBadge, toneOf, trafficFigures } from "./state.js";

/** Routes shown for each listener at first, and after each click on "Show more". */
const [FIRST_PAGE, PAGE] = [10, 100];
const HOSTS_MAX = 3;
const RULES_MAX = 4;
const byName = new Intl.Collator("en", { numeric: true }).compare;
const FILTERS = [
  ["All", () => true],
  ["Failing", isFailing],
  ["With errors", hasErrors],
  ["Idle", (route) => route.Traffic?.RequestsPerSecond === 0],
];
/** Each order is a number by which routes are sorted, highest first. Ties are sorted by name. */
const ORDERS = [
  ["Problems first", (route) => (isFailing(route) ? 2 : Number(hasErrors(route)))],
  ["Most requests", (route) => route.Traffic?.RequestsPerSecond ?? 0],
  ["Highest error rate", (route) => errorShare(route.Traffic)],
  ["Slowest (p99)", (route) => route.Traffic?.P99Ms ?? 0],
];
const withoutTraffic = (key, value) => (["Traffic", "Unmatched", "trafficGap"].includes(key) ? undefined : value);

/** Return `{ element, update }`. `columns`: the three headings. `noun`: what the middle column lists. */
export function flow({ columns, noun }) {
  let branches = [];
  let kinds = new Map();
  let gap = null;
  let trafficGap = null;
  let filter = 0;
  const limits = new Map();
  const search = h("input", {
    type: "search", placeholder: `Search ${noun}s, hosts, paths`, "aria-label": `Search ${noun}s`, dir: "auto", spellcheck: "false",
    autocomplete: "off", data: { search: "" }, value: new URLSearchParams(location.search).get("q"), oninput: searched,
  });
  const filters = filterBar(FILTERS.map(([title]) => title), (chosen) => ((filter = chosen), draw()));
  const order = h("select", { "aria-label": "Sort by", onchange: draw }, ORDERS.map(([title]) => h("option", {}, title)));
  const bar = h("div", { class: "bar" }, h("div", { class: "search" }, icon("search"), search), filters.element, order);
  const list = h("div", { class: "branches" });
  const headings = h("div", { class: "headings", "aria-hidden": "true" }, columns.map((text) => h("span", {}, text)));
  const element = h("section", { class: "flow-chart", "aria-label": `${columns[0]}s and ${noun}s` }, bar, headings, list);

  function searched() {
    history.replaceState(null, "", inDatacenter(`${location.pathname}${search.value ? `?${new URLSearchParams({ q: search.value })}` : ""}`));
    draw();
  }

  function draw() {
    const words = search.value.toLowerCase().split(/\s+/).filter(Boolean);
    const rank = ORDERS[order.selectedIndex][1];
    const found = branches.map((branch) => ({ ...branch, found: branch.routes.filter((route) => words.every((word) => searchText(route).includes(word))) }));
    const rows = found.flatMap((branch) => branch.found); // a route has a row, with its own traffic, at each listener
    filters.update(filter, FILTERS.map(([, test]) => [gap, rows.filter(test).length]));
    bar.hidden = !words.length && !filter && branches.reduce((sum, branch) => sum + branch.routes.length, 0) < 2;
    for (const branch of found) branch.found = branch.found.filter(FILTERS[filter][1]).sort((a, b) => rank(b) - rank(a) || byName(a.Name, b.Name));
    renderKeyed(list, found, (branch) => branch.id, createBranch);
  }

  function createBranch({ id, head }) {
    const description = h("div", {});
    const figures = h("dl", { class: "figures small" });
    const unmatched = h("p", { class: "faint" });
    const card = h("div", {}, description, figures, unmatched);
    const routes = h("ul", { class: "routes" });
    const nothing = h("p", { class: "faint" });
    const more = h("button", { class: "button small", type: "button", onclick: () => (limits.set(id, (limits.get(id) ?? FIRST_PAGE) + PAGE), draw()) });
    const element = h("section", { "aria-label": head.label }, card, h("div", { class: "reached" }, routes, nothing, more));
    return {
      element,
      update({ head, routes: all, found }) {
        const shown = found.slice(0, limits.get(id) ?? FIRST_PAGE);
        element.className = `branch ${toneOf(head)}${shown.length ? "" : " bare"}`;
        card.className = `box listener ${toneOf(head)}`;
        const degraded = isDegraded(head, all);
        renderIfChanged(description, JSON.stringify([head, degraded], withoutTraffic), () => describeHead(head, degraded));
        patch(figures, head.Traffic && trafficFigures(trafficGap, head.Traffic, head).slice(0, 2));
        patch(unmatched, head.Unmatched?.RequestsPerSecond > 0 && [figure(trafficGap, head.Unmatched.RequestsPerSecond, perSecond), " match no route"]);
        const key = (route) => JSON.stringify([route, head.Health.Text, servicesOf(route).map((name) => kinds.get(name))], withoutTraffic);
        renderKeyed(routes, shown.map((route) => ({ ...route, trafficGap })), key, (route) => createRoute(route, head, kinds));
        patch(nothing, !shown.length && (all.length ? `None of its ${plural(all.length, noun)} matches.` : `No ${gap ? "visible " : ""}${noun}s.`));
        more.hidden = shown.length === found.length;
        patch(more, `Show more (${count(shown.length)} of ${count(found.length)})`);
      },
    };
  }

  return {
    element,
    update(...next) {
      [branches, kinds, gap, trafficGap] = next;
      draw();
    },
  };
}

const servicesOf = (route) => route.Rules.flatMap((rule) => rule.Services.map((service) => service.Name));
const searchText = (route) => [route.Name, ...route.Hostnames, ...route.Rules.flatMap((rule) => [...rule.Matches, ...rule.Filters]), ...servicesOf(route), ...(route.Endpoints ?? [])].join(" ").toLowerCase();

const describeHead = (head, degraded) =>
  h(
    "div",
    { class: "about" },
    h("header", {}, h("h3", { dir: "auto" }, head.href ? h("a", { href: head.href }, head.title) : head.title), head.Health.State && partBadge(head, degraded)),
    head.lines.filter(Boolean).map((line) => h("p", { class: "faint", dir: "auto" }, line)),
    !head.explained && explanation(head.Health),
  );

function createRoute(route, head, kinds) {
  const figures = h("dl", { class: "figures small" });
  const state = h("span", {});
  const hosts = route.Hostnames.map((host) => (host === "*" ? "any host" : host));
  const card = h(
    "div",
    {},
    h(
      "div",
      { class: "about" },
      h("header", {}, h("h4", { dir: "auto" }, h("a", { href: route.href ?? entryLink(route.Kind, route.Name) }, route.Name)), state),
      hosts.length > 0 && h("p", { class: "faint", dir: "auto" }, hosts.slice(0, HOSTS_MAX).join(", "), hosts.length > HOSTS_MAX && ` and ${count(hosts.length - HOSTS_MAX)} more`),
    ),
    figures,
    route.Health.Text !== head.Health.Text && explanation(route.Health),
  );
  const omitted = route.RuleCount - Math.min(route.Rules.length, RULES_MAX);
  const targets = h(
    "ul",
    { class: "targets" },
    route.Rules.slice(0, RULES_MAX).map((rule) => describeRule(rule, kinds)),
    omitted > 0 && h("li", {}, h("a", { href: entryLink(route.Kind, route.Name) }, plural(omitted, "more rule"))),
    route.Endpoints && h("li", {}, h("div", { class: "services" }, route.Endpoints.map((text) => h("code", { class: "target", dir: "auto" }, text)), route.Notes.map(tag))),
  );
  const element = h("li", {}, card, targets);
  return {
    element,
    update(current) {
      element.className = `route ${toneOf(current)}`;
      card.className = `box ${toneOf(current)}`;
      renderIfChanged(state, [isDegraded(current)], () => partBadge(current, isDegraded(current)));
      patch(figures, current.Traffic && trafficFigures(current.trafficGap, current.Traffic, { tcp: head.tcp || current.tcp }));
    },
  };
}

function describeRule({ Matches, Services, Redirect, Filters }, kinds) {
  const service = ({ Name, Weight, Health, Port }) =>
    h(
      "a",
      { class: `target ${Health.State}`, href: path`/ui/services/${Name}` },
      icon({ working: "check", failing: "cross" }[Health.State] ?? "services"),
      h("bdi", {}, Name),
      Port && h("span", { class: "faint" }, `port ${Port}`),
      Health.State === "failing" && h("span", { class: "unseen" }, "is failing"),
      Services.length > 1 && h("span", { class: "faint" }, `${Weight} %`),
      kindLabel(kinds.get(Name)),
    );
  return h(
    "li",
    {},
    (Matches.length > 0 || Filters.length > 0) && h("p", {}, h("code", { dir: "auto" }, Matches.slice(0, HOSTS_MAX).join(", "), Matches.length > HOSTS_MAX && ", …"), " ", Filters.map(tag)),
    h("div", { class: "services" }, Redirect ? h("span", { class: "target" }, `Redirect ${Redirect}`) : Services.length ? Services.map(service) : h("span", { class: "target faint" }, "No service")),
  );
}
