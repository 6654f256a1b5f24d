// Health badges. Each uses a colour, an icon and a word, so that none of them has to work alone.
import { h } from "../dom.js";
import { icon } from "./icon.js";

const LABELS = { passing: "Healthy", warning: "Warning", critical: "Failing", maintenance: "In maintenance", none: "No instances", unconfirmed: "No problem visible" };
const ICONS = { passing: "check", warning: "warning", critical: "cross", maintenance: "info", none: "info" };
/** The IDs that Consul's API gives to the checks of maintenance mode. */
export const MAINTENANCE_CHECK = /^(_node_maintenance$|_service_maintenance:)/;

/** Return a badge for a check's or an instance's status: passing, warning, critical, maintenance, none or unconfirmed. */
export const health = (status, label = LABELS[status] ?? status) =>
  h("span", { class: `badge ${status}` }, icon(ICONS[status] ?? "info"), label);

/** Return a status as far as it is known: with a `gap` in its evidence, nothing is healthy or without instances. */
export const asKnown = (status, gap) => (gap && ["passing", "none"].includes(status) ? "unconfirmed" : status);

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
