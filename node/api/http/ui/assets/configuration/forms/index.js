// The kinds that have a form. Each has `controls`, and may have a `nameHint` and its own template, `fresh(name, query)`.
import { ACME_CERTIFICATE, FILE_SYSTEM_CERTIFICATE, INLINE_CERTIFICATE } from "./certificates.js";
import { API_GATEWAY } from "./gateway.js";
import { REQUEST_LIMITS } from "./limits.js";
import { HTTP_ROUTE, TCP_ROUTE } from "./routes.js";

export const FORMS = new Map([
  ["api-gateway", API_GATEWAY],
  ["http-route", HTTP_ROUTE],
  ["tcp-route", TCP_ROUTE],
  ["acme-certificate", ACME_CERTIFICATE],
  ["inline-certificate", INLINE_CERTIFICATE],
  ["file-system-certificate", FILE_SYSTEM_CERTIFICATE],
  ["request-limits", REQUEST_LIMITS],
]);
