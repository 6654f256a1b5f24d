// The forms for an http-route and a tcp-route.
import { jwtProviders, list, mode, namesOf, newRow, number, section, select, strings, text } from "./controls.js";
import { read, write } from "./paths.js";

const METHODS = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"].map((method) => [method, method]);
const PATH_MATCHES = [["", "Any path"], ["prefix", "Prefix"], ["exact", "Exact"], ["regex", "Regex"]];
const QUERY_MATCHES = [["exact", "Equals"], ["regex", "Matches regex"], ["present", "Is present"]];
const HEADER_MATCHES = [...QUERY_MATCHES, ["prefix", "Starts with"], ["suffix", "Ends with"]];
const REDIRECT = "Filters.RequestRedirect";

const newParent = (gateway = "") => ({ Kind: "api-gateway", Name: gateway });
const newMatch = () => ({ Path: { Match: "prefix", Value: "/" } });

function parents(protocol) {
  const listeners = (known, parent) =>
    (known.entries.find((entry) => entry.Kind === "api-gateway" && entry.Name === parent.Name)?.Listeners ?? [])
      .filter((listener) => listener.Name && (listener.Protocol === "tcp") === (protocol === "tcp"))
      .map((listener) => listener.Name);
  const controls = [
    text("Name", "Gateway", { required: true, suggest: (known) => namesOf(known, "api-gateway"), covers: ["Kind"] }),
    text("SectionName", "Listener", { placeholder: "All", suggest: listeners }),
  ];
  return list("Parents", "Attached to", "gateway", controls, { fresh: newParent, min: 1 });
}

const service = text("Name", "Service", { required: true, suggest: (known) => known.services });
const portName = text("Port", "Port name", { placeholder: "default" });

function conditions(path, noun, label, choices) {
  const controls = [
    text("Name", label, { required: true }),
    select("Match", "Condition", choices, { changed: (item, match) => match === "present" && write(item, "Value", ""), restores: { Value: (match) => match === "present" } }),
    text("Value", "Value", { required: true, when: (item) => item.Match !== "present" }),
  ];
  return list(path, "", noun, controls, { fresh: () => ({ Match: "exact" }) });
}

const MATCH = [
  select("Path.Match", "Path match", PATH_MATCHES, {
    size: "narrow",
    changed: (match, kind) => write(match, "Path.Value", kind && (read(match, "Path.Value") || "/")),
    restores: { "Path.Value": Boolean },
  }),
  text("Path.Value", "Path", { required: true, when: (match) => read(match, "Path.Match") }),
  select("Method", "Method", [["", "Any"], ...METHODS], { size: "narrow" }),
  newRow(),
  conditions("Headers", "header", "Header", HEADER_MATCHES),
  conditions("Query", "query parameter", "Query parameter", QUERY_MATCHES),
];

const redirects = (rule) => Boolean(read(rule, REDIRECT));
const forwards = (rule) => !redirects(rule);

function setAction(rule, action) {
  write(rule, REDIRECT, action === "redirect" && { Scheme: "https" });
  write(rule, "Services", action === "forward" && [{}]);
}

/** A rule remains a redirect when its last redirect field is cleared. */
const REDIRECT_FIELD = { when: redirects, changed: (rule) => redirects(rule) || write(rule, REDIRECT, {}) };

const RULE = [
  text("Name", "Rule name"),
  mode("Action", [["forward", "Forward"], ["redirect", "Redirect"]], { current: (rule) => (redirects(rule) ? "redirect" : "forward"), changed: setAction, restores: { [REDIRECT]: String, Services: String } }),
  list("Matches", "Matches (any of)", "match", MATCH, { fresh: newMatch, none: "All requests" }),
  list("Services", "Forward to", "service", [service, portName, number("Weight", "Weight", { placeholder: "1" })], { when: forwards, min: 1 }),
  newRow("Redirect to", { when: redirects }),
  select(`${REDIRECT}.Scheme`, "Scheme", [["", "Same"], ["https", "https"], ["http", "http"]], { ...REDIRECT_FIELD, size: "narrow" }),
  text(`${REDIRECT}.Hostname`, "Hostname", { ...REDIRECT_FIELD, placeholder: "Same" }),
  number(`${REDIRECT}.Port`, "Port", REDIRECT_FIELD),
  number(`${REDIRECT}.StatusCode`, "Status", { ...REDIRECT_FIELD, placeholder: "308" }),
  section(
    "Rewrite, timeout, retries and JWT",
    [
      text("Filters.URLRewrite.Path", "Path rewrite", { hint: "Replaces the matched path or prefix" }),
      text("Filters.TimeoutFilter.RequestTimeout", "Timeout", { size: "narrow", hint: "Such as 30s", when: forwards }),
      number("Filters.RetryFilter.NumRetries", "Retries", { when: forwards }),
      jwtProviders("Filters.JWT"),
    ],
    { when: forwards },
  ),
];

export const HTTP_ROUTE = {
  fresh: (name, query) => ({ Parents: [newParent(query.get("gateway") ?? "")], Rules: [{ Matches: [newMatch()], Services: [{ Name: name }] }] }),
  controls: [
    strings("Hostnames", "Hostnames", { size: "full", placeholder: "Any", hint: "Separated by commas, such as shop.example.com, *.example.org" }),
    parents("http"),
    list("Rules", "Rules", "rule", RULE, { cards: true, hint: "The most specific match wins. Order only breaks ties.", fresh: () => ({ Matches: [newMatch()], Services: [{}] }) }),
  ],
};

export const TCP_ROUTE = {
  fresh: (name, query) => ({ Parents: [newParent(query.get("gateway") ?? "")], Services: [{ Name: name }] }),
  controls: [parents("tcp"), list("Services", "Forward to", "service", [service, portName], { min: 1, max: 1 })],
};
