// Human-readable formats for numbers, sizes and times.
import { h } from "../dom.js";

const UNITS = [["year", 31557600], ["month", 2629800], ["day", 86400], ["hour", 3600], ["minute", 60], ["second", 1]];
const RELATIVE = new Intl.RelativeTimeFormat("en", { numeric: "always" });
const EXACT = new Intl.DateTimeFormat("en", { dateStyle: "medium", timeStyle: "medium" });
const COUNT = new Intl.NumberFormat("en");

/** 1234567 → 1,234,567 */
export const count = (value) => COUNT.format(value);

/** "1 instance", "2 instances" */
export const plural = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

/** 12.345 → 12.3; 0.04 → 0.04; 1234 → 1.2k */
export function rate(value) {
  if (value >= 999500) return `${(value / 1e6).toFixed(1)}M`;
  if (value >= 999.5) return `${(value / 1e3).toFixed(1)}k`;
  if (value >= 99.95) return value.toFixed(0);
  if (value >= 9.995) return value.toFixed(1);
  return value ? String(Number(value.toPrecision(2))) : "0";
}

/** 12.345 → 12.3/s */
export const perSecond = (value) => `${rate(value)}/s`;

/** Milliseconds: 0.82 → 0.82 ms; 1530 → 1.5 s */
export const ms = (value) => `${rate(value >= 999.5 ? value / 1000 : value).replace(/\.0$/, "")} ${value >= 999.5 ? "s" : "ms"}`;

/** A share between 0 and 1: 0.0123 → 1.2 % */
export const share = (value) => (value > 0 && value < 0.001 ? "< 0.1 %" : `${Number((value * 100).toPrecision(2))} %`);

/** Bytes: 1 → 1 byte; 2048 → 2 KB */
export const size = (bytes) => (bytes < 1000 ? plural(bytes, "byte") : bytes < 1e6 ? `${rate(bytes / 1000)} KB` : `${rate(bytes / 1e6)} MB`);

/** "10.0.0.1:80". Gateways are registered without a port, so 0 is omitted. */
export const address = (host, port) => (port ? `${host.includes(":") ? `[${host}]` : host}:${port}` : host);

/** Quote a name for a suggested shell command, if necessary. */
export const shellQuote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`);

/** A time as "5 minutes ago" or "in 3 days"; the exact one shows on hover. It keeps itself up to date. `largest`: the largest unit. */
export function ago(time, largest = "year") {
  const when = new Date(time);
  if (Number.isNaN(when.getTime()) || when.getFullYear() < 1971) return h("span", { class: "faint" }, "–");
  return h("time", { datetime: when.toISOString(), title: EXACT.format(when), data: { ago: largest } }, relative(when, largest));
}

function relative(when, largest) {
  const seconds = (when - Date.now()) / 1000;
  const [unit, length] = UNITS.slice(UNITS.findIndex(([name]) => name === largest)).find(([, one]) => Math.abs(seconds) >= one) ?? UNITS.at(-1);
  return Math.abs(seconds) < 5 ? "just now" : RELATIVE.format(Math.trunc(seconds / length), unit);
}

setInterval(() => {
  for (const one of document.querySelectorAll("time[data-ago]")) {
    const text = relative(new Date(one.dateTime), one.dataset.ago);
    if (one.textContent !== text) one.textContent = text;
  }
}, 5000);
