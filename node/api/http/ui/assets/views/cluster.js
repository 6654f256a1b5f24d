// The cluster view: links to other datacenters and to peers, servers and Raft status, the CA, certificates that expire soon, and a timeline.
import { serverLanes } from "../cluster/lanes.js";
import { followLiveness, livenessBadge } from "../cluster/liveness.js";
import { datacenterLinks } from "../datacenters/links.js";
import { peeringLinks } from "../datacenters/peerings.js";
import { fill, h, patch } from "../dom.js";
import { timeline } from "../history/list.js";
import { badge, health } from "../parts/badge.js";
import { figure } from "../parts/figure.js";
import { ago, count, plural } from "../parts/format.js";
import { none } from "../parts/states.js";
import { onStatus } from "../status.js";
import { costliestCallers } from "../traffic/callers.js";
import { followTraffic } from "../traffic/live.js";

const EXPIRES_SOON_MS = 12 * 3600 * 1000;
const TIMELINE_KINDS = ["raft", "node", "check", "action", "revocation", "ca", "canary", "event"];

export async function show(page) {
  page.title("Cluster");
  page.root.classList.add("current");
  const summary = h("section", { class: "card standing" });
  const servers = h("div", { class: "cards servers" });
  const roots = h("section", { class: "card" }, h("h2", {}, "Certificate authority"));
  const leaves = h("section", { class: "card" }, h("h2", {}, "Sidecar certificates"));
  const lanes = serverLanes(page.signal);
  const events = timeline(page, [...TIMELINE_KINDS.map((kind) => ["kind", kind]), ["stale", ""]], lanes.element);
  const datacenters = datacenterLinks();
  onStatus(datacenters.update, page.signal);
  const peers = peeringLinks();
  onStatus(peers.update, page.signal);
  const callers = costliestCallers();
  let autopilot = null;
  let autopilotGap = null;
  let states = new Map();
  /** Only a leader reports the state of the servers. Without one, the agent probes them. */
  let outage = null;

  function draw() {
    if (outage) {
      patch(summary, describeOutage(outage.problem, outage.probed));
      patch(servers, outage.probed.map((one) => probedServerCard(one, states.get(one.Node))));
    } else if (autopilot) {
      const all = Object.values(autopilot.Servers).sort((a, b) => (a.Name < b.Name ? -1 : 1));
      const leader = all.find((one) => one.ID === autopilot.Leader);
      patch(summary, autopilotGap ? [health(autopilotGap, "none", "Unknown"), none(autopilotGap)] : describeQuorum(autopilot, all, leader));
      patch(servers, all.map((one) => serverCard(one, leader, autopilotGap ? "unknown" : states.get(one.Name), autopilotGap)));
    } else return;
    if (!summary.isConnected) fill(page.root, summary, datacenters.element, peers.element, servers, events, h("div", { class: "cards halves" }, roots, leaves), callers.element);
  }

  onStatus(({ Troubles, ProbedServers }) => {
    const problem = Troubles.find(({ Cause }) => Cause === "quorum");
    outage = problem && ProbedServers ? { problem, probed: ProbedServers } : null;
    if (outage) autopilot = null;
    draw();
  }, page.signal);

  await Promise.all([
    page.follow("/v1/operator/autopilot/state", (state, gap) => {
      autopilot = state;
      autopilotGap = gap?.isFailure ? gap : null;
      if (!autopilotGap) outage = null;
      draw();
    }),
    followLiveness(page, (liveness) => {
      states = new Map(liveness.Nodes.map((one) => [one.Node, one.State]));
      lanes.update(liveness);
      draw();
    }),
    page.follow("/v1/connect/ca/roots", (bundle) => patch(roots, describeCa(bundle))),
    page.follow("/v1/operator/callers?limit=10", callers.update, { block: false, everyS: 5 }),
    followTraffic(page, (traffic, gap) => patch(leaves, certificates(traffic?.Sidecars ?? [], gap)), { block: false, everyS: 10 }),
  ]);
}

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
    health(null, !leader ? "critical" : state.Healthy ? "passing" : "warning", !leader ? "No leader" : state.Healthy ? "All servers are healthy" : "Not all servers are healthy"),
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
  return [health(null, "critical", "No leader"), h("p", {}, `This agent reaches ${up} of ${plural(probed.length, "server")}, and a quorum is ${quorum}. `, advice)];
}

const probedServerCard = (one, state) => h(
  "section",
  { class: "card" },
  h("h2", {}, one.Node),
  h("p", {}, livenessBadge(state) ?? health(null, ...PROBED_STATES[one.State])),
  h("dl", { class: "terms" }, h("dt", {}, "Address"), h("dd", {}, h("code", {}, one.Address))),
  one.Error && h("p", { class: "faint after" }, one.Error),
);

function serverCard(one, leader, state, gap) {
  const lag = leader ? Math.max(0, leader.LastIndex - one.LastIndex) : 0;
  const known = (text) => (one.LastIndex ? figure(gap, one.LastIndex, () => text) : "Unknown"); // until it has responded to this leader
  const term = (name, value) => [h("dt", {}, name), h("dd", {}, value)];
  return h(
    "section",
    { class: "card" },
    h("h2", {}, one.Name),
    h("p", {}, livenessBadge(state) ?? (one.Healthy ? health(gap, "passing") : health(gap, "warning", "Not keeping up")), " ", one === leader ? badge("Leader", "note") : one.NodeType !== "voter" && badge("Non-voter")),
    h(
      "dl",
      { class: "terms" },
      term("Behind the leader", one === leader ? "–" : known(plural(lag, "entry", "entries"))),
      term("Last contact", one === leader ? "–" : known(one.LastContact)),
      term("Term, index", known(`${count(one.LastTerm)}, ${count(one.LastIndex)}`)),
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

function certificates(sidecars, gap) {
  const sorted = sidecars.filter((one) => one.CertificateExpires).sort((a, b) => (a.CertificateExpires < b.CertificateExpires ? -1 : 1));
  const soon = sorted.filter((one) => new Date(one.CertificateExpires) - Date.now() < EXPIRES_SOON_MS);
  return [
    h("h2", {}, "Sidecar certificates"),
    soon.length > 0 && h("p", {}, `${plural(soon.length, "certificate expires", "certificates expire")} within 12 hours. Each should have been renewed at two thirds of its lifetime; check its sidecar's log.`),
    (gap || !soon.length) && none(gap, sorted.length ? `None of ${count(sorted.length)} expires within 12 hours. They are renewed automatically.` : "No sidecar is registered."),
    h("ul", { class: "sides" }, sorted.slice(0, 8).map((one) => h("li", {}, h("span", { class: "strong", dir: "auto" }, one.Instance), h("span", {}, "expires ", ago(one.CertificateExpires))))),
  ];
}
