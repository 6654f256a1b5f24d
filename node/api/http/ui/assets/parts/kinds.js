// Labels for gateways and external services, and the page that each kind of service opens.
import { path } from "../api.js";
import { h } from "../dom.js";
import { icon } from "./icon.js";

export const EXTERNAL = "external";
export const KIND_NAMES = {
  "api-gateway": "API gateway",
  "ingress-gateway": "Ingress gateway",
  "terminating-gateway": "Terminating gateway",
  "mesh-gateway": "Mesh gateway",
  [EXTERNAL]: "External service",
};

export const isGateway = (kind) => kind !== EXTERNAL && Object.hasOwn(KIND_NAMES, kind ?? "");

/** Return a label for a gateway or an external service; null for other services. */
export const kindLabel = (kind) =>
  Object.hasOwn(KIND_NAMES, kind ?? "") ? h("span", { class: "badge note kind" }, icon(isGateway(kind) ? "gateways" : "external"), KIND_NAMES[kind]) : null;

export const serviceLink = (name, kind) => (isGateway(kind) ? path`/ui/gateways/${name}` : path`/ui/services/${name}`);

/** Call `onKinds` with a Map from service name to kind, now and periodically. A service on hidden nodes has the kind "". */
export const followKinds = (page, onKinds) =>
  page.follow("/v1/internal/ui/service-kinds", (kinds, gap) => onKinds(new Map(Object.entries(kinds ?? {})), gap), { block: false, everyS: 10, optional: true });
