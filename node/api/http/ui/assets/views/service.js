// One service: its instances and checks, its last hour, its callers, upstreams and intentions, and a live tap.
import { path } from "../api.js";
import { go } from "../app.js";
import { TRAFFIC_DENIED } from "../datacenters/selected.js";
import { fill, h } from "../dom.js";
import { onPorts } from "../intentions/rows.js";
import { allowButton } from "../mesh/allow.js";
import { cards } from "../mesh/cards.js";
import { chainPicture } from "../mesh/chain.js";
import { COUNTED_BY_CALLERS, ERROR_LABELS, errorStatus, formatLoad, isOutage, isRejected, NOT_REPORTED, tone, total, unreportedServices } from "../mesh/figures.js";
import { timeline } from "../history/list.js";
import { shownName } from "../parts/accounts.js";
import { badge, health, worst } from "../parts/badge.js";
import { ago, ms, plural, rate, share, shellQuote } from "../parts/format.js";
import { auditButton } from "../history/audit.js";
import { icon } from "../parts/icon.js";
import { instanceTable } from "../parts/instances.js";
import { EXTERNAL, followKinds, isGateway, kindLabel, serviceLink } from "../parts/kinds.js";
import { empty } from "../parts/states.js";
import { onStatus } from "../status.js";
import { serviceBreakdown } from "../traffic/breakdown.js";
import { canaryCard } from "../traffic/canary.js";
import { egressTable } from "../traffic/egress.js";
import { historyCharts } from "../traffic/history.js";
import { liveTap } from "../traffic/tap.js";

export async function show(page) {
  const { service } = page.params;
  const isMeshName = !/[:/]/.test(service);
  let rows = null;
  let traffic = null;
  let isTrafficDenied = false;
  let kinds = new Map();
  let callsFail = false;
  let problems = [];
  let showsAll = false;

  const concerns = (finding) => [finding.Service, finding.Source, ...finding.Callers].includes(service);
  const summary = h("p", { class: "summary" });
  const findings = h("section", { class: "attention", "aria-label": "Needs attention", hidden: true });
  const canary = canaryCard(page, service);
  const instances = instanceTable(page, service, {
    empty: () => empty("No instance is registered", h("code", {}, `lictor services register -name ${shellQuote(service)} -port …`)),
  });
  const charts = historyCharts(page, service);
  const breakdown = serviceBreakdown(page, service);
  const tap = liveTap(page, service);
  const callers = h("section", { class: "card" });
  const callees = h("section", { class: "card" });
  const rules = h("section", { class: "card", hidden: !isMeshName });
  const ingress = h("section", { class: "card", hidden: true });
  const egress = h("section", { class: "card", hidden: true });
  const leaving = egressTable(service);
  const chain = h("section", { class: "card", hidden: !isMeshName });

  page.title(shownName(service), auditButton(() => `service/${service}`), h("a", { class: "button", href: `/ui/mesh?${new URLSearchParams({ focus: service, pick: service })}` }, icon("mesh"), "Show in the mesh"));
  fill(page.root, summary, findings, canary.element, charts.element, instances.element, breakdown.element, h("div", { class: "cards" }, callers, callees, rules), timeline(page, { service }), leaving.element, egress, ingress, chain, tap.element);

  function draw() {
    const kind = kinds.get(service);
    if (isGateway(kind)) return go(serviceLink(service, kind), { replace: true });
    if (rows) drawHealth(kind);
    else fill(summary, h("span", { class: "faint" }, "Loading instances…"));
    drawCalls();
    leaving.update(traffic);
    showEgress(egress, service, traffic?.Sidecars ?? []);
  }

  function drawHealth(kind) {
    const healthy = rows.filter((row) => worst(row.Checks) === "passing").length;
    const state = rows.length ? worst(rows.flatMap((row) => row.Checks)) : "none";
    const broken = rows.filter((row) => row.sidecar && (row.sidecar.Trouble || !row.sidecar.Ready)).length;
    const instanceHealth = (rows.length > 0 || !kind) && health(state, rows.length ? `${healthy} of ${plural(rows.length, "instance")} healthy` : undefined);
    const calls = callsFail ? "critical" : errorStatus(total(traffic?.Pairs.filter((pair) => pair.Destination === service) ?? []));
    fill(summary, kindLabel(kind), " ", calls && [health(calls, ERROR_LABELS[calls]), " "], instanceHealth, " ", broken > 0 && badge(`${plural(broken, "sidecar")} with errors`, "bad"));
    instances.element.hidden = kind === EXTERNAL && !rows.length;
  }

  /** Show the findings about the service, and the causes of its failing calls. */
  function drawFindings() {
    const next = h("div", {}, cards(problems, { Pairs: [] }, null, { all: showsAll, showAll: () => ((showsAll = true), drawFindings()) }));
    findings.hidden = !problems.length;
    if (next.textContent !== findings.textContent) fill(findings, [...next.children]); // keeps the focus and selected text
  }

  function drawCalls() {
    const fillPairList = (element, title, pairs, name, emptyText) =>
      fill(
        element,
        h("h2", {}, title),
        pairs.length ? h("ul", { class: "sides" }, pairs.map((pair) => callRow(pair, pair[name], kinds.get(pair[name])))) : h("p", { class: "faint" }, traffic ? emptyText : isTrafficDenied ? TRAFFIC_DENIED : "Loading…"),
      );
    const all = traffic?.Pairs ?? [];
    const inbound = all.filter((pair) => pair.Destination === service);
    const unreported = unreportedServices(traffic).has(service);
    fillPairList(callers, "Called by", inbound, "Source", unreported ? NOT_REPORTED : "No recent incoming calls.");
    if (unreported && inbound.length) callers.append(h("p", { class: "after faint" }, COUNTED_BY_CALLERS));
    charts.setUnreported(unreported);
    tap.setUnreported(unreported);
    fillPairList(callees, "Calls", all.filter((pair) => pair.Source === service), "Destination", "No recent outgoing calls.");
  }

  onStatus(({ Troubles }) => {
    callsFail = Troubles.some((one) => isOutage(one) && one.Service === service && one.Callers?.length > 0);
    if (rows) drawHealth(kinds.get(service));
    problems = Troubles.filter(concerns);
    drawCalls();
    drawFindings();
  }, page.signal);
  await Promise.all([
    canary.follow(),
    instances.follow((...latest) => (([rows, traffic, isTrafficDenied] = latest), draw())),
    followKinds(page, (latest) => ((kinds = latest), draw())),
    charts.follow(),
    breakdown.follow(),
    isMeshName && page.follow(path`/v1/connect/intentions/match?by=destination&name=${service}`, (data) => fill(rules, intentions(service, data[service] ?? []))),
    isMeshName && page.follow(path`/v1/mesh/outside/${service}`, (paths) => showIngress(ingress, paths), { block: false, everyS: 30, onRemoteDenied: () => showIngress(ingress, []) }),
    isMeshName && page.follow(path`/v1/discovery-chain/${service}`, ({ Chain }) => fill(chain, routes(Chain)), { block: false, everyS: 15 }),
  ]);
}

function callRow(pair, name, kind) {
  const figures = total([pair]);
  const numbers = figures.blocked
    ? badge("Rejected", "bad")
    : [formatLoad(figures), figures.refusals > 0 && `${rate(figures.refusals)}/s rejected`, figures.errorShare > 0 && `${share(figures.errorShare)} errors`, figures.p99 > 0 && `p99 ${ms(figures.p99)}`].filter(Boolean).join(", ");
  const to = `/ui/mesh?${new URLSearchParams({ pick: `${pair.Source}\n${pair.Destination}` })}`;
  return h("li", {}, h("a", { class: `link ${tone(figures)}`, href: to, dir: "auto" }, name, kind && [" ", kindLabel(kind)]), h("span", {}, numbers), isRejected(pair) && [h("p", { class: "why" }, pair.RefusedBy.Text), allowButton(pair)]);
}

function showIngress(element, paths) {
  element.hidden = !paths.length;
  const row = (route) => {
    const port = route.Port === { http: 80, https: 443 }[route.Protocol] ? "" : `:${route.Port}`;
    const reached = route.Cause === "nothing", limited = route.Cause === "limited";
    return h(
      "li", {},
      h("code", { dir: "auto" }, `${route.Protocol}://${route.Host || "*"}${port}${route.Path}`),
      h("span", {}, reached ? badge("Reaches it", "good") : badge(limited ? "Limit reached" : "Does not reach it", limited ? "warn" : "bad")),
      h("p", { class: "why" }, route.Only && `Only with ${route.Only}. `, "Gateway ", h("a", { href: path`/ui/gateways/${route.Gateway}` }, route.Gateway), route.Listener && `, listener ${route.Listener}`, `, ${route.Route}`, route.ServicePort && `, to port ${route.ServicePort}`),
      !reached && h("p", { class: "why" }, `${route.Text}. ${route.Remedy}`),
    );
  };
  fill(element, h("h2", {}, "Ingress routes"), h("ul", { class: "sides" }, paths.map(row)));
}

function showEgress(element, service, sidecars) {
  const links = sidecars.flatMap((sidecar) => (sidecar.Outside ?? []).filter((one) => one.Service === service).map((one) => ({ ...one, sidecar })));
  element.hidden = !links.length;
  const row = (link) =>
    h(
      "li", {},
      h("code", { dir: "auto" }, link.Places.join(", ") || "no endpoints"),
      h("span", {}, link.Trouble ? badge("Unreachable", "bad") : link.TLS ? badge("TLS", "good") : badge("No TLS origination", "note")),
      h("p", { class: "why" }, "Gateway ", h("a", { href: path`/ui/gateways/${link.sidecar.Service}` }, link.sidecar.Instance), link.CertificateExpires && [`. Its certificate, for ${link.CertificateNames.join(", ")}, expires `, ago(link.CertificateExpires)]),
      link.Trouble && h("p", { class: "why" }, link.Trouble),
    );
  fill(element, h("h2", {}, "External service"), h("ul", { class: "sides" }, links.map(row)));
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
    ? h("ul", { class: "sides" }, rows.map((row) => h("li", {}, h("span", { class: "strong" }, h("bdi", {}, row.SourceName === "*" ? "Every service" : row.SourceName), row.SourcePeer && ` in peer ${row.SourcePeer}`, row.DestinationName === "*" && " (to any destination)", onPorts(row)), decision(row))))
    : h("p", { class: "faint" }, "No intention matches this service, so the cluster's default policy applies."),
  h("p", { class: "after" }, h("a", { href: `/ui/intentions?${new URLSearchParams({ q: service })}` }, "Edit its intentions")),
];

function decision(row) {
  if (row.Permissions?.length) return badge(`By request, ${plural(row.Permissions.length, "rule")}`, "note");
  return row.Action === "allow" ? badge("Allowed", "good") : badge("Denied", "bad");
}
