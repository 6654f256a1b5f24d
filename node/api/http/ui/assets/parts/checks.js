// Health checks with their latest output, and the details of an instance.
import { path } from "../api.js";
import { h } from "../dom.js";
import { silenceOf } from "../traffic/live.js";
import { badge, health, tag, worst } from "./badge.js";
import { address, ago, plural } from "./format.js";

const RANK = { critical: 0, warning: 1, passing: 2 };

/** Return checks as a list, the worst first. */
export const checkList = (checks, gap) =>
  h(
    "ul",
    { class: "checks" },
    [...checks]
      .sort((a, b) => RANK[a.Status] - RANK[b.Status] || (a.Name < b.Name ? -1 : 1))
      .map((check) =>
        h(
          "li",
          {},
          h("p", {}, health(gap, worst([check])), " ", h("b", { dir: "auto" }, check.Name), check.Type && h("span", { class: "faint" }, ` ${check.Type}${check.Interval ? `, every ${check.Interval}` : ""}`)),
          check.Notes && h("p", { class: "faint", dir: "auto" }, check.Notes),
          check.Output && h("pre", { dir: "auto" }, check.Output.trim()),
        ),
      ),
  );

/** Return metadata as definition list items. */
export const metadata = (meta) =>
  Object.entries(meta ?? {}).filter(([, value]) => value !== "").map(([name, value]) => [h("dt", { dir: "auto" }, name), h("dd", { dir: "auto" }, value)]);

/** Return an instance's row of `/v1/mesh/traffic`; undefined if it has no sidecar, and null if that is unknown. `checks`: its node's. */
export function sidecarOf(traffic, gap, { node, id, checks }) {
  const isAgentDown = silenceOf(traffic, [node]) || checks.some((one) => one.CheckID === "serfHealth" && one.Status === "critical");
  if (isAgentDown || gap?.isFailure) return null; // the last report would still say that it is ready
  return traffic?.Sidecars.find((one) => one.Node === node && one.Instance === id) ?? (gap ? null : undefined);
}

/** Return a `sidecarOf` as badges. */
export function sidecarBadge(sidecar) {
  if (!sidecar) return h("span", { class: "faint" }, sidecar === null ? "unknown" : "none");
  const state = sidecar.Trouble ? badge("Error", "bad") : sidecar.Connected === false ? badge("Not connected", "warn") : sidecar.Ready ? badge("Ready", "good") : badge("Not ready", "warn");
  return [state, sidecar.Intentions === "audit" && [" ", badge("Audit mode", "warn")]];
}

/** Return everything about an instance: a row of `/v1/health/service/…`, and its sidecar. */
export function instanceDetails({ Node, Service, Checks, gap }, sidecar) {
  const tags = Service.Tags ?? [];
  return [
    h("p", {}, health(gap, worst(Checks)), " ", tags.map(tag)),
    h(
      "dl",
      { class: "terms" },
      h("dt", {}, "Address"), h("dd", {}, h("code", {}, address(Service.Address || Node.Address, Service.Port))),
      Service.Ports && [h("dt", {}, "Ports"), h("dd", {}, Service.Ports.map((one) => `${one.Name} ${one.Port}${one.Default ? " (default)" : ""}`).join(", "))],
      h("dt", {}, "Node"), h("dd", {}, h("a", { href: path`/ui/nodes/${Node.Node}`, dir: "auto" }, Node.Node)),
      h("dt", {}, "Sidecar"), h("dd", {}, sidecarBadge(sidecar), sidecar?.Trouble && h("p", {}, sidecar.Trouble)),
      sidecar?.CertificateExpires && [h("dt", {}, "Mesh certificate"), h("dd", {}, "expires ", ago(sidecar.CertificateExpires))],
      metadata(Service.Meta),
    ),
    h("h3", {}, plural(Checks.length, "check")),
    checkList(Checks, gap?.isFailure ? gap : null),
  ];
}
