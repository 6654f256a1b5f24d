// Turns the history into each server's periods: "leader", "follower", "down", or "none" while there is no leader.

/** A failure is recorded some seconds late. A leader that fails this soon after its replacement was down by then. */
const DETECTION_MS_MAX = 15000;

/** Return the events that concern the servers, the oldest first. `entries` has the newest first. */
export function eventsOf(entries, servers) {
  const isLiveness = (change) => servers.includes(change.Node) && change.Object === `check/${change.Node}/serfHealth`;
  const isArrival = (change) => change.Action === "registered" && servers.some((name) => change.Object === `node/${name}`);
  return entries
    .toReversed()
    .flatMap((entry) => entry.Changes.filter((one) => one.Object.startsWith("raft/") || isLiveness(one) || isArrival(one)).map((one) => ({ at: Date.parse(one.Time || entry.Time), action: one.Action, node: isArrival(one) ? one.Object.slice("node/".length) : one.Node })))
    .sort((a, b) => a.at - b.at);
}

/** Return `{ from, state }` for each period of a server. Nothing is known about the time before the first. */
export function periodsOf(name, events) {
  const periods = [];
  const own = events.filter((one) => one.node === name);
  let hasJoined = own[0]?.action !== "registered";
  let leader = null;
  let isDown = own[0]?.action === "passing";
  let isAbsent = false;
  for (const { at, action, node } of events) {
    if (action === "lost") leader = "";
    if (action === "elected" || action === "resumed") {
      const next = own.find((one) => one.at > at);
      const failsSoon = next?.action === "critical" && next.at - at < DETECTION_MS_MAX;
      isDown = node !== name && (isDown || (failsSoon && (isAbsent || leader === name)));
      isAbsent = false;
      leader = node;
    }
    if (node === name) {
      hasJoined = true;
      if (action === "absent") isAbsent = true;
      else if (["critical", "passing", "registered"].includes(action)) isDown = action === "critical";
    }
    if (!hasJoined || leader === null) continue;
    const state = stateOf(name, leader, isDown || isAbsent);
    if (periods.at(-1)?.from === at) periods.pop();
    if (periods.at(-1)?.state !== state) periods.push({ from: at, state });
  }
  return periods;
}

function stateOf(name, leader, isDown) {
  if (isDown) return "down";
  if (!leader) return "none";
  return leader === name ? "leader" : "follower";
}
