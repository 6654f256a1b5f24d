// One service: its instances and checks, its last hour, its callers, upstreams and intentions, and a live tap.
import { path } from "../api.js";
import { fill, h, patch } from "../dom.js";
import { NOT_LOADED, gapOfRow, worstGap } from "../gaps.js";
import { ANY, notEnforced } from "../intentions/rows.js";
import { conditionsOf, sourceName } from "../intentions/rule.js";
import { allowButton } from "../mesh/allow.js";
import { cards } from "../mesh/cards.js";
import { chainPicture } from "../mesh/chain.js";
import { COUNTED_BY_CALLERS, ERROR_LABELS, errorStatus, formatErrorRate, formatLoad, isOutage, isRejected, NOT_REPORTED, tone, total, unreportedServices } from "../mesh/figures.js";
import { timeline } from "../history/list.js";
import { shownName } from "../parts/accounts.js";
import { badge, health, worst, worstStatus } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { ago, ms, plural, rate, share, shellQuote } from "../parts/format.js";
import { auditButton } from "../history/audit.js";
import { icon } from "../parts/icon.js";
import { instanceTable } from "../parts/instances.js";
import { EXTERNAL, followKinds, isGateway, kindLabel, serviceLink } from "../parts/kinds.js";
import { empty, none } from "../parts/states.js";
import { onStatus } from "../status.js";
import { serviceBreakdown } from "../traffic/breakdown.js";
import { canaryCard } from "../traffic/canary.js";
import { egressTable } from "../traffic/egress.js";
import { historyCharts } from "../traffic/history.js";
import { auditedServices, latestTotal, silenceOf } from "../traffic/live.js";
import { liveTap } from "../traffic/tap.js";

export async function show(page) {
  const { service } = page.params;
  const isMeshName = !/[:/]/.test(service);
  let rows = null;
  let traffic = null;
  let rowsGap = NOT_LOADED;
  let trafficGap = NOT_LOADED;
  let silence = null;
  let incoming; // from the history, which includes hidden callers
  let matching = { rows: null, gap: NOT_LOADED };
  let kinds = new Map();
  let troubles = [];
  let showsAll = false;

  const nodes = () => (rows ?? []).map((row) => row.Node.Node);
  const concerns = (finding) => [finding.Service, finding.Source, ...finding.Callers].includes(service) || (!finding.Service && nodes().includes(finding.Node));
  const summary = h("p", { class: "summary" });
  const findings = h("section", { class: "attention", "aria-label": "Needs attention", hidden: true });
  const canary = canaryCard(page, service);
  const instances = instanceTable(page, service, {
    empty: (gap) => empty(gap, "No instance is registered", h("code", {}, `lictor services register -name ${shellQuote(service)} -port …`)),
  });
  const charts = historyCharts(page, service, { onHistory });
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

  function onHistory(history, gap) {
    incoming = gap ? undefined : latestTotal(history);
    draw();
  }

  function draw() {
    const kind = kinds.get(service);
    if (isGateway(kind)) return page.go(serviceLink(service, kind), { replace: true });
    if (rows) drawHealth(kind);
    else patch(summary, h("span", { class: "faint" }, "Loading instances…"));
    drawFindings();
    drawCalls();
    patch(rules, intentions(service, matching, auditedServices(traffic)));
    leaving.update(traffic, trafficGap);
    showEgress(egress, service, traffic?.Sidecars ?? []);
  }

  function drawHealth(kind) {
    const broken = rows.filter((row) => row.sidecar && (row.sidecar.Trouble || !row.sidecar.Ready)).length;
    const callsFail = troubles.some((one) => isOutage(one) && one.Service === service && one.Callers?.length > 0);
    const received = (trafficGap && incoming) || total(traffic?.Pairs.filter((pair) => pair.Destination === service) ?? []);
    const calls = callsFail ? "critical" : errorStatus(received);
    const isUnknown = (trafficGap?.isHidden || trafficGap?.isFailure) && !incoming;
    const callHealth = calls ? health(incoming ? null : trafficGap, calls, ERROR_LABELS[calls]) : isUnknown && health(trafficGap, "none", trafficGap.isHidden ? "Calls hidden" : "Calls unknown");
    patch(summary, kindLabel(kind), " ", callHealth && [callHealth, " "], (rows.length > 0 || !kind) && instanceHealth(rows, rowsGap), " ", broken > 0 && badge(`${plural(broken, "sidecar")} with errors`, "bad"));
    instances.element.hidden = kind === EXTERNAL && !rows.length;
  }

  /** Show the findings about the service and its hosts, and the causes of its failing calls. */
  function drawFindings() {
    const problems = troubles.filter(concerns);
    findings.hidden = !problems.length;
    patch(findings, cards(problems, { Pairs: [] }, null, { all: showsAll, showAll: () => ((showsAll = true), drawFindings()) }));
  }

  function drawCalls() {
    const gap = worstGap(trafficGap, silence);
    const gapOf = (pair) => worstGap(gapOfRow(trafficGap), silenceOf(traffic, pair.Destination === service ? nodes() : nodesOf(pair.Destination)));
    const nodesOf = (name) => traffic.Sidecars.filter((one) => one.Service === name).map((one) => one.Node);
    const pairList = (pairs, name, emptyText) => [
      pairs.length > 0 && h("ul", { class: "sides" }, pairs.map((pair) => callRow(pair, gapOf(pair), pair[name], kinds.get(pair[name])))),
      (!pairs.length || gap) && none(gap, emptyText),
    ];
    const all = traffic?.Pairs ?? [];
    const inbound = all.filter((pair) => pair.Destination === service);
    const unreported = unreportedServices(traffic).has(service);
    patch(
      callers,
      h("h2", {}, "Called by"),
      trafficGap?.isHidden && incoming && h("p", {}, h("b", {}, "All callers: "), figure(silence, incoming.calls + incoming.refusals, () => describeIncoming(incoming))),
      pairList(inbound, "Source", unreported ? NOT_REPORTED : "No recent incoming calls."),
      unreported && inbound.length > 0 && h("p", { class: "after faint" }, COUNTED_BY_CALLERS),
    );
    charts.setUnreported(unreported);
    tap.setUnreported(unreported);
    patch(callees, h("h2", {}, "Calls"), pairList(all.filter((pair) => pair.Source === service), "Destination", "No recent outgoing calls."));
  }

  onStatus(({ Troubles }) => {
    troubles = Troubles;
    draw();
  }, page.signal);
  await Promise.all([
    canary.follow(),
    instances.follow((latest) => (({ rows, rowsGap, traffic, trafficGap, silence } = latest), draw())),
    followKinds(page, (latest) => ((kinds = latest), draw())),
    charts.follow(),
    breakdown.follow(),
    isMeshName && page.follow(path`/v1/connect/intentions/match?by=destination&name=${service}`, (data, gap) => ((matching = { rows: data?.[service], gap }), draw()), { optional: true }),
    isMeshName && page.follow(path`/v1/mesh/outside/${service}`, (paths, gap) => showIngress(ingress, paths ?? [], gap), { block: false, everyS: 30, optional: true }),
    isMeshName && page.follow(path`/v1/discovery-chain/${service}`, (data, gap) => patch(chain, routes(data?.Chain, gap)), { optional: true }),
  ]);
}

function instanceHealth(rows, gap) {
  if (!rows.length) return health(gap, "none", gap ? "No visible instances" : undefined);
  const statuses = rows.map((row) => worst(row.Checks));
  const [healthy, inMaintenance] = ["passing", "maintenance"].map((status) => statuses.filter((one) => one === status).length);
  const text = `${healthy} of ${plural(rows.length, gap?.isHidden ? "visible instance" : "instance")} healthy${inMaintenance ? `, ${inMaintenance} in maintenance` : ""}`;
  return health(worstGap(...new Set(rows.map((row) => row.gap))), worstStatus(statuses), text);
}

function describeIncoming(figures) {
  const { calls, refusals, measured } = figures;
  return [formatLoad(figures), calls > 0 && measured && `${formatErrorRate(figures)} errors`, refusals > 0 && `${rate(refusals)} rejected attempts/s`].filter(Boolean).join(", ");
}

function callRow(pair, gap, name, kind) {
  const figures = total([pair]);
  const parts = [formatLoad(figures), figures.refusals > 0 && `${rate(figures.refusals)} rejected attempts/s`, figures.errorShare > 0 && `${share(figures.errorShare)} errors`, figures.p99 > 0 && `p99 ${ms(figures.p99)}`];
  const numbers = figures.blocked
    ? badge("Rejected", "bad")
    : figure(gap, figures.calls + figures.connections + figures.refusals, () => parts.filter(Boolean).join(", "));
  const to = `/ui/mesh?${new URLSearchParams({ pick: `${pair.Source}\n${pair.Destination}` })}`;
  return h("li", {}, h("a", { class: `link ${tone(figures)}`, href: to, dir: "auto" }, name, kind && [" ", kindLabel(kind)]), h("span", {}, numbers), isRejected(pair) && [h("p", { class: "why" }, pair.RefusedBy.Text), allowButton(pair)]);
}

function showIngress(element, paths, gap) {
  element.hidden = !paths.length;
  const row = (route) => {
    const port = route.Port === { http: 80, https: 443 }[route.Protocol] ? "" : `:${route.Port}`;
    const reached = route.Cause === "nothing", limited = route.Cause === "limited";
    return h(
      "li", {},
      h("code", { dir: "auto" }, `${route.Protocol}://${route.Host || "*"}${port}${route.Path}`),
      h("span", {}, reached ? health(gap, "passing", "Reaches it") : badge(limited ? "Limit reached" : "Does not reach it", limited ? "warn" : "bad")),
      h("p", { class: "why" }, route.Only && `Only with ${route.Only}. `, "Gateway ", h("a", { href: path`/ui/gateways/${route.Gateway}` }, route.Gateway), route.Listener && `, listener ${route.Listener}`, `, ${route.Route}`, route.ServicePort && `, to port ${route.ServicePort}`),
      !reached && h("p", { class: "why" }, `${route.Text}. ${route.Remedy}`),
    );
  };
  patch(element, h("h2", {}, "Ingress routes"), h("ul", { class: "sides" }, paths.map(row)), gap && none(gap));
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
  patch(element, h("h2", {}, "External service"), h("ul", { class: "sides" }, links.map(row)));
}

const routes = (chain, gap) => [
  h("h2", {}, "Routing"),
  chain && !chain.Default ? chainPicture(chain) : none(gap, "Calls go to all healthy instances. No routing is configured."),
];

const intentions = (service, { rows, gap }, audited) => [
  h("h2", {}, "Who may call it"),
  rows?.length > 0 && h("ul", { class: "sides" }, rows.map(ruleRow)),
  (gap || !rows?.length) && none(gap, "No intention matches this service, so the cluster's default policy applies."),
  audited.has(service) && h("p", { class: "after warn-text" }, notEnforced([service])),
  h("p", { class: "after" }, h("a", { href: `/ui/intentions?${new URLSearchParams({ to: service })}` }, "Edit its intentions")),
];

function ruleRow(row) {
  const source = row.SourceName === ANY && !row.SourcePeer ? "Every service" : sourceName(row);
  const destination = [row.DestinationName === ANY && " (to any destination)", row.DestinationService && ` to the instance ${row.DestinationName}`];
  return h("li", {}, h("span", { class: "strong rule" }, h("bdi", {}, source), destination, conditionsOf(row)), decision(row));
}

function decision(row) {
  if (row.Permissions?.length) return badge(`By request, ${plural(row.Permissions.length, "rule")}`, "note");
  return row.Action === "allow" ? badge("Allowed", "good") : badge("Denied", "bad");
}
