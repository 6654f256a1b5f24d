// One service: its instances and checks, its callers and ingress routes, its upstreams, and its intentions.
import { path } from "../api.js";
import { fill, h } from "../dom.js";
import { allowButton } from "../mesh/allow.js";
import { chainPicture } from "../mesh/chain.js";
import { isRefused, tone, total } from "../mesh/figures.js";
import { badge, health, tag, worst } from "../parts/badge.js";
import { instanceDetails, sidecarBadge } from "../parts/checks.js";
import { dialog } from "../parts/dialog.js";
import { ago, ms, plural, rate, share } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { empty } from "../parts/states.js";
import { table } from "../parts/table.js";

const RANK = { critical: 0, warning: 1, maintenance: 2, passing: 3 };

export async function show(page) {
  const { service } = page.params;
  let rows = [];
  let traffic = { Pairs: [], Sidecars: [] };
  let opened = null;

  const summary = h("p", { class: "summary" });
  const instances = table({
    label: "Instances",
    columns: [
      { title: "Instance", cell: (row) => row.Service.ID, sort: (row) => row.Service.ID },
      { title: "Health", cell: (row) => health(worst(row.Checks)), sort: (row) => RANK[worst(row.Checks)] },
      { title: "Node", cell: (row) => row.Node.Node, sort: (row) => row.Node.Node, wide: true },
      { title: "Address", cell: (row) => h("code", {}, `${row.Service.Address || row.Node.Address}:${row.Service.Port}`), wide: true },
      { title: "Sidecar", cell: (row) => sidecarBadge(row.sidecar), sort: (row) => row.sidecar?.Ready ?? "" },
      { title: "Certificate expires", cell: (row) => (row.sidecar?.CertificateExpires ? ago(row.sidecar.CertificateExpires) : "–"), wide: true },
      { title: "Tags", cell: (row) => (row.Service.Tags ?? []).map(tag), wide: true },
    ],
    key: (row) => `${row.Node.Node} ${row.Service.ID}`,
    text: (row) => [row.Service.ID, row.Node.Node, row.Service.Address, ...(row.Service.Tags ?? [])].join(" "),
    open: (row) => () => look(row),
    filters: [["Not healthy", (row) => worst(row.Checks) !== "passing"]],
    empty: () => empty("No instance is registered", h("code", {}, `lictor services register -name ${service} -port …`)),
  });
  const callers = h("section", { class: "card" });
  const called = h("section", { class: "card" });
  const rules = h("section", { class: "card" });
  const outside = h("section", { class: "card", hidden: true });
  const egress = h("section", { class: "card", hidden: true });
  const chain = h("section", { class: "card" });

  page.title(service, h("a", { class: "button", href: `/ui/mesh?${new URLSearchParams({ focus: service, pick: service })}` }, icon("mesh"), "Show in the mesh"));
  fill(page.root, summary, instances.element, h("div", { class: "cards" }, callers, called, rules), egress, outside, chain);

  function look(row) {
    const inside = h("div", { class: "view" }, instanceDetails(row, row.sidecar));
    opened = { inside, id: row.Service.ID, node: row.Node.Node };
    dialog(row.Service.ID, () => inside, { side: true }).then(() => (opened = null));
  }

  function draw() {
    const all = rows.map((row) => ({ ...row, sidecar: traffic.Sidecars.find((one) => one.Node === row.Node.Node && one.Instance === row.Service.ID) }));
    instances.update(all);
    const well = rows.filter((row) => worst(row.Checks) === "passing").length;
    const state = rows.length ? worst(rows.flatMap((row) => row.Checks)) : "none";
    const ill = all.filter((row) => row.sidecar && (row.sidecar.Trouble || !row.sidecar.Ready)).length;
    fill(summary, health(state, rows.length ? `${well} of ${plural(rows.length, "instance")} healthy` : undefined), " ", ill > 0 && badge(`${plural(ill, "sidecar")} with errors`, "bad"));
    const now = opened && all.find((row) => row.Service.ID === opened.id && row.Node.Node === opened.node);
    if (now) fill(opened.inside, instanceDetails(now, now.sidecar));
  }

  function drawCalls() {
    const side = (element, title, pairs, name, none) =>
      fill(
        element,
        h("h2", {}, title),
        pairs.length ? h("ul", { class: "sides" }, pairs.map((pair) => callRow(pair, pair[name]))) : h("p", { class: "faint" }, none),
      );
    side(callers, "Called by", traffic.Pairs.filter((pair) => pair.Destination === service), "Source", "No recent incoming calls.");
    side(called, "Calls", traffic.Pairs.filter((pair) => pair.Source === service), "Destination", "No recent outgoing calls.");
  }

  await Promise.all([
    page.follow(path`/v1/health/service/${service}`, (data) => {
      rows = data;
      draw();
    }),
    page.follow("/v1/mesh/traffic", (data) => {
      traffic = data;
      draw();
      drawCalls();
      showEgress(egress, service, traffic.Sidecars);
    }),
    page.follow(path`/v1/connect/intentions/match?by=destination&name=${service}`, (data) => fill(rules, intentions(service, data[service] ?? []))),
    page.follow(path`/v1/mesh/outside/${service}`, (ways) => showIngress(outside, ways), { block: false, everyS: 30 }),
    page.follow(path`/v1/discovery-chain/${service}`, ({ Chain }) => fill(chain, routes(Chain)), { block: false, everyS: 15 }),
  ]);
}

function callRow(pair, name) {
  const figures = total([pair]);
  const numbers = isRefused(pair)
    ? badge("Rejected", "bad")
    : [`${rate(figures.calls)}/s`, figures.errorShare > 0 && `${share(figures.errorShare)} errors`, figures.p99 > 0 && `p99 ${ms(figures.p99)}`].filter(Boolean).join(", ");
  const to = `/ui/mesh?${new URLSearchParams({ pick: `${pair.Source}\n${pair.Destination}` })}`;
  return h("li", {}, h("a", { class: `link ${tone(figures)}`, href: to, dir: "auto" }, name), h("span", {}, numbers), isRefused(pair) && [h("p", { class: "why" }, pair.RefusedBy.Text), allowButton(pair)]);
}

function showIngress(element, ways) {
  element.hidden = !ways.length;
  const row = (way) => {
    const port = way.Port === { http: 80, https: 443 }[way.Protocol] ? "" : `:${way.Port}`;
    const reached = way.Cause === "nothing", limited = way.Cause === "limited";
    return h(
      "li", {},
      h("code", { dir: "auto" }, `${way.Protocol}://${way.Host || "*"}${port}${way.Path}`),
      h("span", {}, reached ? badge("Reaches it", "good") : badge(limited ? "Rate limited" : "Does not reach it", limited ? "warn" : "bad")),
      h("p", { class: "why" }, way.Only && `Only with ${way.Only}. `, "Gateway ", h("a", { href: path`/ui/services/${way.Gateway}` }, way.Gateway), way.Listener && `, listener ${way.Listener}`, `, ${way.Route}`),
      !reached && h("p", { class: "why" }, `${way.Text}. ${way.Remedy}`),
    );
  };
  fill(element, h("h2", {}, "Ingress routes"), h("ul", { class: "sides" }, ways.map(row)));
}

function showEgress(element, service, sidecars) {
  const ways = sidecars.flatMap((sidecar) => (sidecar.Outside ?? []).filter((one) => one.Service === service).map((one) => ({ ...one, sidecar })));
  element.hidden = !ways.length;
  const row = (way) =>
    h(
      "li", {},
      h("code", { dir: "auto" }, way.Places.join(", ") || "no endpoints"),
      h("span", {}, way.Trouble ? badge("Unreachable", "bad") : way.TLS ? badge("TLS", "good") : badge("No TLS origination", "note")),
      h("p", { class: "why" }, "Gateway ", h("a", { href: path`/ui/services/${way.sidecar.Service}` }, way.sidecar.Instance), way.CertificateExpires && [`. Its certificate, for ${way.CertificateNames.join(", ")}, expires `, ago(way.CertificateExpires)]),
      way.Trouble && h("p", { class: "why" }, way.Trouble),
    );
  fill(element, h("h2", {}, "External service"), h("ul", { class: "sides" }, ways.map(row)));
}

const routes = (chain) => [
  h("h2", {}, "Routing"),
  chain.Default
    ? h("p", { class: "faint" }, "Calls go to all healthy instances. No routing is configured.")
    : chainPicture(chain),
];

const intentions = (service, rows) => [
  h("h2", {}, "Who may call it"),
  rows.length
    ? h("ul", { class: "sides" }, rows.map((row) => h("li", {}, h("span", { class: "strong" }, h("bdi", {}, row.SourceName === "*" ? "Every service" : row.SourceName), row.DestinationName === "*" && " (to any destination)"), decision(row))))
    : h("p", { class: "faint" }, "No intention matches this service, so the cluster's default policy applies."),
  h("p", { class: "after" }, h("a", { href: `/ui/intentions?${new URLSearchParams({ q: service })}` }, "Edit its intentions")),
];

function decision(row) {
  if (row.Permissions?.length) return badge(`By request, ${plural(row.Permissions.length, "rule")}`, "note");
  return row.Action === "allow" ? badge("Allowed", "good") : badge("Denied", "bad");
}
