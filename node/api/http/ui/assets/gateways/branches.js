// Turns a gateway from /v1/mesh/gateways into the branches that flow.js draws. Pure.
import { path } from "../api.js";
import { entryLink } from "../configuration/kinds.js";
import { total } from "../mesh/figures.js";
import { plural } from "../parts/format.js";

const CALLERS_MAX = 8;

/** "HTTPS :443" */
export const listenerAddress = ({ Protocol, TLS, Port }) => `${Protocol !== "tcp" ? (TLS ? "HTTPS" : "HTTP") : TLS ? "TLS" : "TCP"} :${Port}`;

/** One branch for each listener, and one for the routes that no listener accepts. */
export function ingressBranches(gateway) {
  const href = entryLink(gateway.Kind, gateway.Name);
  const branches = gateway.Listeners.map(({ Routes, ...listener }) => ({
    id: `listener/${listener.Name}`,
    routes: Routes.map((route) => (route.Kind ? route : { ...route, href })),
    head: {
      ...listener, href,
      label: `Listener ${listener.Name}`,
      title: listenerAddress(listener),
      tcp: listener.Protocol === "tcp",
      explained: listener.Health.Text === gateway.Health.Text,
      lines: [
        [listener.Name !== String(listener.Port) && listener.Name, listener.Hostname, plural(Routes.length, "route")].filter(Boolean).join(" · "),
        listener.TLS && certificateSummary(listener.Certificates),
      ],
    },
  }));
  const head = { label: "Not attached", title: "Not attached", Health: {}, lines: ["These routes name the gateway, but none of its listeners accepts them."] };
  return gateway.UnattachedRoutes.length ? [{ id: "unattached", head, routes: gateway.UnattachedRoutes }, ...branches] : branches;
}

const certificateSummary = (names) =>
  !names.length ? "Certificate from the mesh CA" : names.length > 2 ? plural(names.length, "certificate") : `Certificate: ${names.join(", ")}`;

/** A terminating gateway has one branch: from its mesh listener to each external service, and on to its endpoints. `gap` is that of `traffic`. */
export function egressBranches(gateway, traffic, gap) {
  const reported = Map.groupBy((traffic?.Sidecars ?? []).filter((one) => one.Service === gateway.Name).flatMap((one) => one.Outside ?? []), (one) => one.Service);
  const calls = Map.groupBy(traffic?.Pairs ?? [], (pair) => pair.Destination);
  const incomplete = Boolean(gap || gateway.Unverified); // some calls may be hidden, so a sum could be too low
  const routes = gateway.ExternalServices.map(({ Name, Health }) => {
    const [pairs, states] = [calls.get(Name) ?? [], reported.get(Name) ?? []];
    const endpoints = [...new Set(states.flatMap((state) => state.Places))];
    const expires = states.find((state) => state.CertificateExpires)?.CertificateExpires;
    return {
      Kind: "", Name, Health, Hostnames: [], Rules: [], RuleCount: 0,
      href: path`/ui/services/${Name}`,
      tcp: pairs.length > 0 && pairs.every((pair) => pair.Protocol === "tcp"),
      Traffic: incomplete && !pairs.length ? null : ratesOf(pairs),
      Endpoints: endpoints.length ? endpoints : ["not reported"],
      Notes: states.length ? [states[0].TLS ? "TLS origination" : "no TLS origination", expires && `expires ${expires.slice(0, 10)}`].filter(Boolean) : [],
    };
  });
  const pairs = routes.flatMap((route) => calls.get(route.Name) ?? []);
  const callers = [...new Set(pairs.map((pair) => pair.Source))].sort();
  const head = {
    label: "Mesh listener", title: "Mesh mTLS", Health: gateway.Health, explained: true, Traffic: incomplete ? null : ratesOf(pairs),
    lines: [plural(routes.length, "external service"), callers.length > 0 && `Called by ${callers.length > CALLERS_MAX ? plural(callers.length, "service") : callers.join(", ")}`],
  };
  return [{ id: "mesh", head, routes }];
}

function ratesOf(pairs) {
  const { calls, errorShare, p50, p99 } = total(pairs);
  return { RequestsPerSecond: calls, ErrorsPerSecond: calls * errorShare, P50Ms: p50, P99Ms: p99 };
}
