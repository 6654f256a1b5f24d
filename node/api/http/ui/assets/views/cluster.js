// The cluster view: links to other datacenters and to peers, servers and Raft status, the CA, certificates that expire soon, and live events.
import { datacenterLinks } from "../datacenters/links.js";
import { peeringLinks } from "../datacenters/peerings.js";
import { selected as selectedDatacenter, TRAFFIC_DENIED } from "../datacenters/selected.js";
import { fill, h } from "../dom.js";
import { timeline } from "../history/list.js";
import { badge, health } from "../parts/badge.js";
import { ago, count, plural } from "../parts/format.js";
import { icon } from "../parts/icon.js";
import { onStatus } from "../status.js";
import { costliestCallers } from "../traffic/callers.js";

const EXPIRES_SOON_MS = 12 * 3600 * 1000;
const EVENTS_MAX = 100;

export async function show(page) {
  page.title("Cluster");
  const summary = h("section", { class: "card standing" });
  const servers = h("div", { class: "cards servers" });
  const roots = h("section", { class: "card" }, h("h2", {}, "Certificate authority"));
  const leaves = h("section", { class: "card" }, h("h2", {}, "Sidecar certificates"));
  const eventList = h("ol", { class: "events", "aria-live": "polite" });
  const events = h("section", { class: "card" }, h("h2", {}, "Events"), eventList);
  const transitions = timeline(page, ["check", "canary"].map((kind) => ["kind", kind]));
  const datacenters = datacenterLinks();
  onStatus(datacenters.update, page.signal);
  const peers = peeringLinks();
  onStatus(peers.update, page.signal);
  const callers = costliestCallers();
  let before = null;

  /** Add a line to the event list. */
  function addEvent(tone, ...text) {
    eventList.prepend(h("li", { class: tone }, icon({ good: "check", bad: "cross" }[tone] ?? "info"), h("p", {}, text), ago(Date.now())));
    while (eventList.childElementCount > EVENTS_MAX) eventList.lastChild.remove();
  }
  addEvent("note", "Changes to servers, checks and the CA appear here as they happen", selectedDatacenter ? `. User events appear only in the UI of an agent in ${selectedDatacenter}.` : ", along with user events.");

  function drawServers(state) {
    const all = Object.values(state.Servers).sort((a, b) => (a.Name < b.Name ? -1 : 1));
    const leader = all.find((one) => one.ID === state.Leader);
    fill(summary, describeQuorum(state, all, leader));
    fill(servers, all.map((one) => serverCard(one, leader)));
    if (before) compare(before, state);
    before = state;
  }

  function layOut() {
    if (!summary.isConnected) fill(page.root, summary, datacenters.element, peers.element, servers, transitions, h("div", { class: "cards halves" }, events, h("div", { class: "view" }, roots, leaves)), callers.element);
  }

  // Only a leader reports the state of the servers. Without one, the agent probes them.
  let drawnOutage = "";
  onStatus(({ Troubles, ProbedServers }) => {
    const problem = ProbedServers && Troubles.find(({ Cause }) => Cause === "quorum");
    const outage = problem ? JSON.stringify([problem, ProbedServers]) : "";
    if (outage === drawnOutage) return;
    drawnOutage = outage;
    if (problem) {
      layOut();
      fill(summary, describeOutage(problem, ProbedServers));
      fill(servers, ProbedServers.map(probedServerCard));
    } else if (before) drawServers(before);
  }, page.signal);

  function compare(old, now) {
    if (old.Leader !== now.Leader) addEvent("note", h("b", {}, now.Servers[now.Leader]?.Name ?? "No server"), now.Leader ? " is now the leader" : " is the leader");
    for (const [id, one] of Object.entries(now.Servers)) {
      if (!old.Servers[id]) addEvent("good", h("b", {}, one.Name), " has joined");
      else if (old.Servers[id].Healthy !== one.Healthy) addEvent(one.Healthy ? "good" : "bad", h("b", {}, one.Name), one.Healthy ? " is healthy again" : " is not responding or is lagging");
    }
    for (const [id, one] of Object.entries(old.Servers)) if (!now.Servers[id]) addEvent("bad", h("b", {}, one.Name), " was removed");
  }

  await Promise.all([
    page.follow("/v1/operator/autopilot/state", (state) => {
      layOut();
      drawServers(state);
    }, { everyS: 2 }),
    page.follow("/v1/connect/ca/roots", withPrevious((old, now) => {
      fill(roots, describeCa(now));
      if (old && old.ActiveRootID !== now.ActiveRootID) addEvent("note", "The certificate authority has a new root");
    })),
    page.follow("/v1/health/state/critical", withPrevious((old, now) => {
      const name = (check) => `${check.Node} ${check.CheckID}`;
      const [then, current] = [new Set(old?.map(name)), new Set(now.map(name))];
      for (const check of now) if (old && !then.has(name(check))) addEvent("bad", h("b", { dir: "auto" }, check.ServiceID || check.Node), " is failing: ", h("span", { dir: "auto" }, check.Name));
      for (const check of old ?? []) if (!current.has(name(check))) addEvent("good", h("b", { dir: "auto" }, check.ServiceID || check.Node), " has recovered: ", h("span", { dir: "auto" }, check.Name));
    })),
    !selectedDatacenter && page.follow("/v1/event/list", withPrevious((old, now) => {
      const then = new Set(old?.map((one) => one.ID));
      for (const one of now) if (old && !then.has(one.ID)) addEvent("note", "Event ", h("b", { dir: "auto" }, one.Name), one.Payload && h("code", { dir: "auto" }, ` ${decoded(one.Payload)}`));
    })),
    page.follow("/v1/operator/callers?limit=10", callers.update, { block: false, everyS: 5 }),
    page.follow("/v1/mesh/traffic", ({ Sidecars }) => fill(leaves, certificates(Sidecars)), { block: false, everyS: 10, onRemoteDenied: () => leaves.append(h("p", { class: "faint" }, TRAFFIC_DENIED)) }),
  ]);
}

/** Return a function that calls `listener` with the previous data (null at first) and the current data. */
function withPrevious(listener) {
  let old = null;
  return (now) => {
    listener(old, now);
    old = now;
  };
}

const decoded = (payload) => new TextDecoder().decode(Uint8Array.from(atob(payload), (one) => one.charCodeAt(0)));

function describeQuorum(state, all, leader) {
  const tolerance = state.FailureTolerance;
  const message = !leader
    ? "Writes fail without a leader. Traffic between services continues."
    : tolerance
      ? `${plural(tolerance, "more server")} can fail without losing quorum.`
      : all.length === 1
        ? "There is only one server. If it goes down, writes fail until it is back."
        : "If another server goes down, the cluster loses quorum and writes fail until one is back.";
  return [
    health(!leader ? "critical" : state.Healthy ? "passing" : "warning", !leader ? "No leader" : state.Healthy ? "All servers are healthy" : "Not all servers are healthy"),
    h("p", {}, leader && [h("b", {}, leader.Name), " is the leader in term ", h("b", {}, count(leader.LastTerm)), ". "], message),
  ];
}

const PROBED_STATES = {
  "has-leader": ["passing", "Up, with a leader"],
  up: ["passing", "Up"],
  electing: ["passing", "Up"],
  "slow-disk": ["warning", "Up, with a slow disk"],
  "no-data": ["warning", "Up, but has no data"],
  bans: ["warning", "Up, and has expelled this node"],
  rejects: ["warning", "Up, but rejects this node"],
  "finds-expired": ["warning", "Up, but finds this node's certificate expired"],
  "looks-expired": ["warning", "Up, but its certificate looks expired"],
  untrusted: ["warning", "Up, but not trusted"],
  unreachable: ["critical", "Unreachable"],
};

function describeOutage(problem, probed) {
  const up = probed.filter((one) => one.State !== "unreachable").length;
  const quorum = Math.floor(probed.length / 2) + 1;
  const advice = problem.Code === "quorum-lost" && up < quorum
    ? `Bring back ${plural(quorum - up, "more server")}. If an agent does not start, run lictor status on its host to see why.`
    : `To fix it: ${problem.Remedy}`;
  return [health("critical", "No leader"), h("p", {}, `This agent reaches ${up} of ${plural(probed.length, "server")}, and a quorum is ${quorum}. `, advice)];
}

const probedServerCard = (one) => h(
  "section",
  { class: "card" },
  h("h2", {}, one.Node),
  h("p", {}, health(...PROBED_STATES[one.State])),
  h("dl", { class: "terms" }, h("dt", {}, "Address"), h("dd", {}, h("code", {}, one.Address))),
  one.Error && h("p", { class: "faint after" }, one.Error),
);

function serverCard(one, leader) {
  const lag = leader ? Math.max(0, leader.LastIndex - one.LastIndex) : 0;
  const term = (name, value) => [h("dt", {}, name), h("dd", {}, value)];
  return h(
    "section",
    { class: "card" },
    h("h2", {}, one.Name),
    h("p", {}, health(one.Healthy ? "passing" : "critical", one.Healthy ? "Healthy" : "Failing"), " ", one === leader ? badge("Leader", "note") : one.NodeType !== "voter" && badge("Non-voter")),
    h(
      "dl",
      { class: "terms" },
      term("Behind the leader", one === leader ? "–" : `${plural(lag, "entry", "entries")}`),
      term("Last contact", one === leader ? "–" : one.LastContact),
      term("Term, index", `${count(one.LastTerm)}, ${count(one.LastIndex)}`),
      term(one.Healthy ? "Healthy since" : "Failing since", ago(one.StableSince)),
      term("Address", h("code", {}, one.Address)),
      term("Version", one.Version),
    ),
  );
}

const describeCa = ({ Roots, TrustDomain }) => [
  h("h2", {}, "Certificate authority"),
  h("ul", { class: "sides" }, Roots.map((root) => h("li", {}, h("span", { class: "strong" }, root.Name, " ", root.Active ? badge("In use", "good") : badge("Being replaced", "note")), h("span", {}, "expires ", ago(root.NotAfter))))),
  h("p", { class: "faint after" }, "Trust domain ", h("code", {}, TrustDomain)),
];

function certificates(sidecars) {
  const sorted = sidecars.filter((one) => one.CertificateExpires).sort((a, b) => (a.CertificateExpires < b.CertificateExpires ? -1 : 1));
  const soon = sorted.filter((one) => new Date(one.CertificateExpires) - Date.now() < EXPIRES_SOON_MS);
  return [
    h("h2", {}, "Sidecar certificates"),
    h("p", {}, !sorted.length ? "No sidecar is registered." : soon.length ? `${plural(soon.length, "certificate expires", "certificates expire")} within 12 hours. Each should have been renewed at two thirds of its lifetime; check its sidecar's log.` : `None of ${count(sorted.length)} expires within 12 hours. They are renewed automatically.`),
    h("ul", { class: "sides" }, sorted.slice(0, 8).map((one) => h("li", {}, h("span", { class: "strong", dir: "auto" }, one.Instance), h("span", {}, "expires ", ago(one.CertificateExpires))))),
  ];
}
