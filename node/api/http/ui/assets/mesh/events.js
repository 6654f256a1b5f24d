// When findings began and ended, from `Events` of the mesh status.
import { fill, h } from "../dom.js";
import { onStatus } from "../status.js";
import { severityBadge } from "./cards.js";

/** Two diagnoses that are further apart do not show when something happened between them. */
const PRECISE_MS = 90000;
const CLOCK = new Intl.DateTimeFormat("en", { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });

const clock = (time) => h("time", { datetime: time }, CLOCK.format(new Date(time)));

/** Describe when something happened between two diagnoses. */
const between = (before, after) => (!before ? ["before ", clock(after)] : new Date(after) - new Date(before) > PRECISE_MS ? ["between ", clock(before), " and ", clock(after)] : clock(after));

function row({ Finding, LastAbsent, Began, LastSeen, Ended }) {
  return h(
    "li", {},
    severityBadge(Finding, Ended ? "plain" : undefined),
    h("div", {}, h("p", { dir: "auto" }, Finding.Text), h("p", { class: "faint" }, "Began ", between(LastAbsent, Began), Ended ? [", ended ", between(LastSeen, Ended)] : [", ", h("b", {}, "ongoing")])),
  );
}

/** Return a card with the events whose finding `matches`. It is hidden while there are none. */
export function findingEvents(page, matches = () => true) {
  const list = h("ol", { class: "events findings", tabindex: 0, "aria-label": "Events of findings" });
  const element = h("section", { class: "card", hidden: true }, h("h2", {}, "Findings over time"), list);
  onStatus(({ Events = [] }) => {
    const rows = Events.filter(({ Finding }) => matches(Finding)).map(row);
    element.hidden = !rows.length;
    if (rows.map((one) => one.textContent).join("") !== list.textContent) fill(list, rows); // keeps selected text
  }, page.signal);
  return element;
}
