// Health badges. Each uses a colour, an icon and a word, so that none of them has to work alone.
import { h } from "../dom.js";
import { icon } from "./icon.js";

const LABELS = { passing: "Healthy", warning: "Warning", critical: "Failing", maintenance: "In maintenance", none: "No instances" };
const ICONS = { passing: "check", warning: "warning", critical: "cross", maintenance: "info", none: "info" };

/** Return a badge for a check's or an instance's status: passing, warning, critical, maintenance or none. */
export const health = (status, label = LABELS[status] ?? status) =>
  h("span", { class: `badge ${status}` }, icon(ICONS[status] ?? "info"), label);

/** Return a badge in a semantic colour: good, note, warn, bad or plain. */
export const badge = (text, tone = "plain") => h("span", { class: `badge ${tone}` }, text);

/** Return the worst status of health checks. */
export function worst(checks) {
  const found = new Set(checks.map((one) => (/maintenance/.test(one.CheckID) ? "maintenance" : one.Status)));
  return ["maintenance", "critical", "warning"].find((one) => found.has(one)) ?? "passing";
}

/** Return a text as a tag. */
export const tag = (text) => h("span", { class: "tag", dir: "auto" }, text);
