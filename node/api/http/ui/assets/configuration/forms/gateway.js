// The form for an api-gateway.
import { jwtProviders, list, mode, namesOf, newRow, number, section, select, strings, text } from "./controls.js";
import { isUnset, read } from "./paths.js";

const CERTIFICATE_KINDS = [["inline-certificate", "Inline"], ["file-system-certificate", "File system"], ["acme-certificate", "ACME"]];
const newCertificate = () => ({ Kind: "acme-certificate" });

function tlsMode(listener) {
  if (String(read(listener, "TLS.Mode")).toLowerCase() === "passthrough") return "passthrough";
  return Object.values(listener.TLS ?? {}).every(isUnset) ? "off" : "terminate";
}

function setTlsMode(listener, chosen) {
  if (chosen === "off") delete listener.TLS;
  else listener.TLS = chosen === "passthrough" ? { Mode: chosen } : { Certificates: [newCertificate()] };
  if (chosen === "passthrough") listener.Protocol = "tcp";
}

const terminates = (listener) => tlsMode(listener) === "terminate";

const CERTIFICATE = [
  select("Kind", "Certificate kind", CERTIFICATE_KINDS),
  text("Name", "Certificate", { required: true, suggest: (known, item) => namesOf(known, item.Kind ?? CERTIFICATE_KINDS[0][0]) }),
];

const LISTENER = [
  text("Name", "Listener name", { required: true }),
  number("Port", "Port", { required: true }),
  select("Protocol", "Protocol", [["http", "HTTP"], ["http2", "HTTP/2"], ["grpc", "gRPC"], ["tcp", "TCP"]], { size: "narrow" }),
  newRow(),
  text("Hostname", "Hostname", { placeholder: "Any", when: (listener) => listener.Protocol !== "tcp" || tlsMode(listener) !== "off" }),
  mode("TLS", [["off", "Off"], ["terminate", "Terminate"], ["passthrough", "Passthrough"]], { current: tlsMode, changed: setTlsMode, restores: { TLS: String, Protocol: (chosen) => chosen === "passthrough" }, covers: ["TLS.Mode"] }),
  list("TLS.Certificates", "Certificates", "certificate", CERTIFICATE, { when: terminates, fresh: newCertificate, min: 1 }),
  section("Security", [
    strings("TrustedProxies", "Trusted proxies", { hint: "Load balancers whose X-Forwarded-For is trusted, such as 10.0.0.0/8" }),
    select("TLS.MinVersion", "Minimum TLS version", [["", "Default"], ["TLSv1_2", "TLS 1.2"], ["TLSv1_3", "TLS 1.3"]], { when: terminates }),
    jwtProviders("Default.JWT", { when: (listener) => listener.Protocol !== "tcp" }),
  ]),
];

export const API_GATEWAY = {
  nameHint: "Start the gateway under the same name: lictor gateway NAME",
  controls: [list("Listeners", "Listeners", "listener", LISTENER, { cards: true, fresh: () => ({ Protocol: "http" }) })],
};
