// The lists below the graph: the services without calls, and those whose calls nobody reports.
import { h, patch } from "../dom.js";
import { count, plural } from "../parts/format.js";
import { KIND_NAMES } from "../parts/kinds.js";
import { isOutage, unreportedServices } from "./figures.js";

/** Return `{ elements, update }`. `update` takes the services that are not in the graph. */
export function idleLists() {
  const [idle, unreported] = [serviceList((gap) => (gap ? "without visible calls" : "without calls")), serviceList(() => "whose calls are not reported")];
  return {
    elements: [idle.element, unreported.element],
    update(names, traffic, options) {
      const unknown = unreportedServices(traffic);
      // The calls through a terminating gateway are drawn to its external services, and those through a mesh gateway to their destinations.
      const called = new Set(traffic.Pairs.map((pair) => pair.Destination));
      const forwarding = new Set(traffic.Sidecars.filter((one) => one.Observations?.Relay?.Connections || one.Outside?.some(({ Service }) => called.has(Service))).map((one) => one.Service));
      idle.update(names.filter((name) => !unknown.has(name) && !forwarding.has(name)), options);
      unreported.update(names.filter((name) => unknown.has(name)), options);
    },
  };
}

function serviceList(describe) {
  const element = h("details", { class: "idle", hidden: true });
  let drawn = "";
  function update(names, { problems, kinds, gap, open }) {
    element.hidden = !names.length;
    element.open ||= open;
    const listed = new Set(names);
    const failing = new Set(problems.filter((one) => isOutage(one) && listed.has(one.Service)).map((one) => one.Service));
    const signature = [...failing, describe(gap), ...names, ...kinds].join("\n");
    if (drawn === signature) return;
    drawn = signature;
    const link = (name) => h("a", { class: failing.has(name) ? "tag bad-text" : "tag", href: `/ui/services/${encodeURIComponent(name)}`, dir: "auto" }, name, Boolean(kinds.get(name)) && ` (${KIND_NAMES[kinds.get(name)]})`);
    patch(
      element,
      names.length > 0 && h("summary", {}, `${plural(names.length, "service")} ${describe(gap)}`, failing.size > 0 && h("span", { class: "bad-text" }, `, ${count(failing.size)} failing`)),
      h("p", {}, [...new Set([...failing, ...names])].map(link)),
    );
  }
  return { element, update };
}
