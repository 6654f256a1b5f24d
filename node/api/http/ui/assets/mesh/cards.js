// The mesh's problems as cards: one per cause, worst first, each with a suggested fix.
import { path } from "../api.js";
import { h } from "../dom.js";
import { badge } from "../parts/badge.js";
import { count } from "../parts/format.js";
import { allowButton } from "./allow.js";
import { pairName } from "./panel.js";

const LISTED_MAX = 3;
/** A command ends at punctuation that is not quoted. */
const COMMAND = /((?:lictor|systemctl) (?:(?<=[ "])'[^']*'|"'"|[^;,()])*)/;
/** By problem level. */
const TONES = ["bad", "bad", "bad", "warn", "note"];
const HOPS = {
  "caller-proxy": "at the caller's proxy",
  upstream: "after leaving the caller's proxy",
  "destination-proxy": "at the destination's proxy",
  application: "at the application",
};
const SEVERITIES = { bad: "Problem", warn: "Warning", note: "Note" };

/** Return a finding's severity as a badge, in its own colour or in `tone`. */
const severityBadge = ({ Level }) => badge(SEVERITIES[TONES[Level]], TONES[Level]);

/**
 * Return a function that sorts problems by level, and then by when it first saw them. The server sorts by failing
 * calls, whose rates fluctuate, so a button would move away just before it is clicked.
 */
export function stableOrder() {
  const ranks = new Map();
  const keyOf = ({ Cause, Source, Service, Node, Object: id }) => JSON.stringify([Cause, Source, Service, Node, id]);
  return (problems) => {
    for (const key of problems.map(keyOf)) if (!ranks.has(key)) ranks.set(key, ranks.size);
    return problems.toSorted((a, b) => a.Level - b.Level || ranks.get(keyOf(a)) - ranks.get(keyOf(b)));
  };
}

/** Return the cards, or false if there are no problems. `all`: do not truncate the list. */
export function cards(problems, traffic, select, { all, showAll }) {
  const rest = all ? 0 : problems.length - LISTED_MAX;
  return problems.length > 0 && [
    h("ul", { class: "alerts" }, problems.slice(0, all ? problems.length : LISTED_MAX).map((one) => card(one, traffic, select))),
    rest > 0 && h("p", {}, h("button", { class: "link", type: "button", onclick: showAll }, `Show ${count(rest)} more`)),
  ];
}

function card(problem, { Pairs }, select) {
  const { Source, Service, Node, Callers, Cause, Level, Text, Remedy } = problem;
  const pair = Source && Pairs.find((one) => one.Source === Source && one.Destination === Service);
  const reason = pair && (Cause === "audited" ? pair.AuditedBy : pair.RefusedBy);
  const button = pair && ["denied", "audited"].includes(Cause) && Callers.length < 2 && allowButton({ ...pair, RefusedBy: reason });
  const name = pair
    ? h("button", { class: "link pair", type: "button", onclick: () => select(`${Source}\n${Service}`) }, pairName(pair))
    : Service
      ? h("a", { class: "pair", href: path`/ui/services/${Service}`, dir: "auto" }, Service)
      : Node && h("a", { class: "pair", href: path`/ui/nodes/${Node}`, dir: "auto" }, Node);
  return h(
    "li",
    { class: TONES[Level] ?? "warn" },
    h("div", {}, severityBadge(problem), " ", name, h("p", {}, Text), failingCalls(problem), !button && Remedy && h("p", { class: "remedy" }, withCommands(Remedy))),
    button,
  );
}

function failingCalls({ FailingCalls = [] }) {
  const describe = ({ Source, Service, Port, Hop }) => [`${Source} to ${Service}`, Port && `port ${Port}`, HOPS[Hop]].filter(Boolean).join(", ");
  const more = FailingCalls.length > LISTED_MAX ? "; and more" : "";
  return FailingCalls.length > 0 && h("p", { class: "faint" }, `Failing calls: ${FailingCalls.slice(0, LISTED_MAX).map(describe).join("; ")}${more}`);
}

/** Return a remedy's text with its commands marked. */
export const withCommands = (text) =>
  text.split(COMMAND).map((part, n) => (n % 2 ? h("code", {}, part.trim()) : n ? part : part.charAt(0).toUpperCase() + part.slice(1)));
