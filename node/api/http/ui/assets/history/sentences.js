// What has happened, as a sentence, for the rows of a timeline. The history's own view lists objects by their keys.
import { MAINTENANCE_CHECK } from "../parts/badge.js";

const NOUNS = { key: "The key", intention: "The intention", policy: "The policy", role: "The role", token: "The token", setting: "The setting", peering: "The peering", snapshot: "The snapshot" };
const STATUSES = { passing: "passes", warning: "has a warning from", critical: "fails" };
const CANARY_STATES = { paused: "was paused", promoted: "was promoted", "rolled-back": "was rolled back", deleted: "was deleted" };
const SIDECAR = /-sidecar-proxy$/;

const instanceName = (id, node) => `${SIDECAR.test(id) ? `The sidecar of ${id.replace(SIDECAR, "")}` : id} on ${node}`;

function checkSentence({ Action, Node, Instance }, name) {
  const id = name.slice(Node.length + 1);
  if (id === "serfHealth") return Action === "critical" ? `${Node} has failed` : `${Node} ${Action === "passing" ? "is alive" : "has left"}`;
  const subject = Instance ? instanceName(Instance, Node) : Node;
  if (MAINTENANCE_CHECK.test(id)) return `${subject} ${Action === "critical" ? "enters" : "leaves"} maintenance mode`;
  return STATUSES[Action] ? `${subject} ${STATUSES[Action]} a health check` : `${subject} had a health check ${Action}`;
}

/** Return a change's sentence, and the detail that follows it. */
export function sentenceOf(change) {
  const { Object: object, Action, Node, Instance, Detail } = change;
  const [, kind, name] = object.match(/^([^/]*)\/?(.*)$/s);
  switch (kind) {
    case "check": return [checkSentence(change, name), Detail];
    case "service": return [`${instanceName(Instance, Node)} was ${Action}`, Detail];
    case "node": return [`The node ${name} was ${Action}`, Detail];
    case "raft": return name === "quorum" ? [`The quorum was ${Action}`, Detail] : [Detail, ""];
    case "action": return [Detail, ""];
    case "event": return [`The event ${name} was fired`, Detail];
    case "revocation": return [`The identity of ${name} was ${Action}`, Detail];
    case "ca": return ["The CA has a new root", Detail];
    case "canary": return [`The canary of ${name} ${CANARY_STATES[Action] ?? `is ${Action}`}`, Detail];
    default: return [`${NOUNS[kind] ?? `The ${kind}`} ${name} was ${Action}`, Detail];
  }
}
