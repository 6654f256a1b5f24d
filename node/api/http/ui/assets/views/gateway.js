// One gateway: its traffic, listeners, routes and services, its certificates, a live tap, and its instances.
import { path } from "../api.js";
import { entryLink } from "../configuration/kinds.js";
import { fill, h, patch } from "../dom.js";
import { NOT_LOADED, gapOfRow, worstGap } from "../gaps.js";
import { egressBranches, ingressBranches } from "../gateways/branches.js";
import { certificateTable } from "../gateways/certificates.js";
import { flow } from "../gateways/flow.js";
import { meshGatewayPage } from "../gateways/mesh.js";
import { asCurrent, explanation, hasErrors, isFailing, stateBadge, trafficFigures, warningBadge } from "../gateways/state.js";
import { badge } from "../parts/badge.js";
import { plural, shellQuote } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { instanceTable } from "../parts/instances.js";
import { renderIfChanged } from "../parts/keyed.js";
import { followKinds, kindLabel } from "../parts/kinds.js";
import { none } from "../parts/states.js";
import { historyCharts } from "../traffic/history.js";
import { liveTap } from "../traffic/tap.js";

export async function show(page) {
  const name = page.params.gateway;
  let update = null;
  const start = (gateway, gap) => (update ??= (gateway.Kind === "mesh-gateway" ? meshGatewayPage : createPage)(page, gateway))(asCurrent(gateway, gap), gap);
  page.title(name);
  await page.follow(path`/v1/mesh/gateways/${name}`, start, { block: false, everyS: 3 });
}

/** Build the page for a gateway of this kind, and return the function that updates it. */
function createPage(page, first) {
  const { Name: name, Kind: kind } = first;
  const ingress = kind !== "terminating-gateway";
  let gateway = first;
  let gap = null;
  let traffic = null;
  let trafficGap = NOT_LOADED;
  let silence = null;
  let kinds = new Map();

  const summary = h("div", {});
  const figures = h("dl", { class: "figures wide-figures" });
  const charts = ingress && historyCharts(page, name, { gateway: true });
  const diagram = flow(ingress ? { columns: ["Listener", "Route", "Service"], noun: "route" } : { columns: ["Listener", "External service", "Endpoints"], noun: "service" });
  const certificates = certificateTable();
  const certificateSection = h("section", { class: "view certificates" }, h("h2", {}, "Certificates"), certificates.element);
  const instances = instanceTable(page, name, {
    gateway: true,
    empty: (rowsGap) => none(rowsGap, "No instance is visible in this datacenter. If it should run here: ", h("code", {}, `lictor gateway ${shellQuote(name)}`)),
  });
  const tap = liveTap(page, name);
  const newEntry = (entryKind, more) => `/ui/configuration?${new URLSearchParams({ new: entryKind, ...more })}`;
  page.title(
    name,
    ingress && h("a", { class: "button", href: `/ui/mesh?${new URLSearchParams({ focus: name, pick: name })}` }, icon("mesh"), "Show in the mesh"),
    h("a", { class: "button", href: first.HasEntry ? entryLink(kind, name) : newEntry(kind) }, icon("edit"), "Configure"),
    kind === "api-gateway" && h("a", { class: "button primary", href: newEntry("http-route", { gateway: name }) }, icon("add"), "New route"),
  );
  fill(
    page.root,
    summary, figures, charts && charts.element, diagram.element, certificateSection, tap.element,
    h("section", { class: "view" }, h("h2", {}, "Instances"), instances.element),
  );

  function draw() {
    const branches = ingress ? ingressBranches(gateway) : egressBranches(gateway, traffic, trafficGap);
    const failing = new Set(branches.flatMap((branch) => branch.routes.filter(isFailing).map((route) => `${route.Kind}/${route.Name}`))).size;
    const failingListeners = gateway.Listeners.filter(isFailing).length;
    const isDegraded = gateway.Health.State === "working" && (failing + failingListeners > 0 || branches.some(({ head, routes }) => [head, ...routes].some(hasErrors)));
    const rates = ingress ? gateway.Traffic : branches[0].head.Traffic;
    const unmeasured = ingress && !rates && gateway.Health.State === "working";
    renderIfChanged(summary, [gateway.Health, gateway.Unverified, failing, failingListeners, isDegraded, unmeasured], () =>
      h(
        "div",
        { class: "gateway-summary" },
        h(
          "p",
          { class: "standing" },
          kindLabel(kind),
          isDegraded ? warningBadge("Degraded") : stateBadge(gateway.Health),
          failingListeners > 0 && badge(`${plural(failingListeners, "listener")} failing`, "bad"),
          failing > 0 && badge(`${plural(failing, ingress ? "route" : "service")} failing`, "bad"),
        ),
        explanation(gateway.Health),
        gateway.Unverified && h("p", { class: "faint" }, `States are unknown, because ${gateway.Unverified}.`),
        unmeasured && h("p", { class: "faint" }, "Requests are not counted by route: the gateway is Envoy."),
      ),
    );
    tap.setUnreported(unmeasured);
    const ratesGap = worstGap(ingress ? gapOfRow(gap) : trafficGap, silence);
    figures.hidden = !rates;
    patch(figures, rates && trafficFigures(ratesGap, rates));
    diagram.element.hidden = !branches.length;
    diagram.update(branches, kinds, gap, ratesGap);
    certificateSection.hidden = !gateway.Certificates.length;
    certificates.update(gateway.Certificates, gap);
  }

  if (charts) charts.follow();
  followKinds(page, (latest) => ((kinds = latest), draw()));
  instances.follow((latest) => (({ traffic, trafficGap, silence } = latest), draw()));
  return (...latest) => (([gateway, gap] = latest), draw());
}
