// Health badges. Each uses a colour, an icon and a word, so that none of them has to work alone.
import { h } from "../dom.js";
import { stateOf } from "../gaps.js";
import { icon } from "./icon.js";

const LABELS = { passing: "Healthy", warning: "Warning", critical: "Failing", maintenance: "In maintenance", none: "No instances" };
const ICONS = { passing: "check", warning: "warning", critical: "cross", maintenance: "info", none: "info" };
/** The IDs that Consul's API gives to the checks of maintenance mode. */
export const MAINTENANCE_CHECK = /^(_node_maintenance$|_service_maintenance:)/;

/** By the state of its evidence: what is said of something in which no problem was found. */
const UNCONFIRMED = { filtered: "No problem visible", stale: "Last seen healthy" };

/** Return a badge for a status: passing, warning, critical, maintenance or none. `gap` is that of its evidence; see gaps.js. */
export function health(gap, status, label = LABELS[status] ?? status) {
  const state = stateOf(gap);
  const known = asKnown(status, gap);
  const text = known === status ? label : (UNCONFIRMED[state] ?? "No problem known");
  return h("span", { class: `badge ${known}`, data: { state }, title: gap?.text }, icon(ICONS[known] ?? "info"), text);
}

/** Return a status as far as it is known: with a `gap` in its evidence, nothing is healthy. */
export const asKnown = (status, gap) => (gap && status === "passing" ? "unconfirmed" : status);

/** Return the worst of several statuses; "none" if there is none. */
export const worstStatus = (statuses) => ["critical", "warning", "maintenance", "passing"].find((one) => statuses.includes(one)) ?? "none";

/** Return how many instances in a row of /v1/internal/ui/services fail. Maintenance is no failure. */
export const failingInstances = ({ ChecksCritical = 0, Unreachable = 0, InMaintenance = 0 }) => ChecksCritical + Unreachable - InMaintenance;

/** Return the status of such a row. */
export function catalogStatus(row) {
  if (failingInstances(row)) return "critical";
  return worstStatus([row.ChecksWarning && "warning", row.InMaintenance && "maintenance", row.InstanceCount && "passing"]);
}

/** Return a badge in a semantic colour: good, note, warn, bad or plain. */
export const badge = (text, tone = "plain") => h("span", { class: `badge ${tone}` }, text);

/** Return the worst status of health checks. */
export function worst(checks) {
  const found = new Set(checks.map((one) => (MAINTENANCE_CHECK.test(one.CheckID) ? "maintenance" : one.Status)));
  return ["maintenance", "critical", "warning"].find((one) => found.has(one)) ?? "passing";
}

/** Return a text as a tag. */
export const tag = (text) => h("span", { class: "tag", dir: "auto" }, text);

/** Return the first `max` texts as tags, and how many more there are. */
export const tags = (texts, max) => [texts.slice(0, max).map(tag), texts.length > max && h("span", { class: "faint" }, `and ${texts.length - max} more`)];
