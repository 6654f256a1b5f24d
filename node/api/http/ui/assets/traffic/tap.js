// A live tap: the calls to a service or gateway as they finish, newest first. It runs only on request, because the
// proxies do extra work while it does.
import { path, stream } from "../api.js";
import { protocolButton } from "../configuration/defaults.js";
import { fill, h } from "../dom.js";
import { count, ms, plural } from "../parts/format.js";

const ROWS_MAX = 100;
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const FILTERS = [["path", "Path prefix", "any"], ["method", "Method", "any"], ["status", "Status", "503 or 5xx"], ["source", "From", "any"]];
const GRPC_SERVER_ERRORS = ["UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"];
const COLUMNS = [["Time"], ["Status"], ["Request"], ["From", "from"], ["To", "target-of-call"], ["Duration", "end"]];

/** Return `{ element, setUnreported }`. `setUnreported(true)` explains why calls do not appear. */
export function liveTap(page, service) {
  let running = null;
  let seen = 0;
  let missed = 0;
  const inputs = FILTERS.map(([name, , placeholder]) => h("input", { name, placeholder, spellcheck: "false", autocomplete: "off", onchange: () => running && start() }));
  const button = h("button", { class: "button primary", type: "button", onclick: toggle }, "Start tap");
  const status = h("p", { class: "faint", role: "status" }, "Watch calls as they finish. Query strings, headers and bodies are not captured.");
  const totals = h("p", { class: "faint" });
  const unreported = h("p", { class: "faint", hidden: true }, "Envoy cannot be tapped, so the calls that it receives do not appear here. Use its access log.");
  const problem = h("p", { class: "problem", role: "alert" });
  const limit = h("p", { class: "warn-text" });
  const step = h("p", {});
  const body = h("tbody", {});
  const head = h("thead", {}, h("tr", {}, COLUMNS.map(([title, style]) => h("th", { scope: "col", class: style }, title))));
  const calls = h("div", { class: "calls", hidden: true, tabindex: 0, role: "region", "aria-label": "Tapped calls" }, h("table", {}, head, body));
  const controls = h(
    "div",
    { class: "tap-filters", onkeydown: (event) => event.key === "Enter" && event.target !== button && !running && start() },
    FILTERS.map(([, label], n) => h("label", {}, label, inputs[n])),
    button,
  );
  // Browsers allow few connections to a host, so a hidden tab must not hold one.
  document.addEventListener("visibilitychange", () => document.hidden && running && stop("Stopped, because the tab was hidden."), { signal: page.signal });

  /** It returns no promise, or the button would be blocked until the tap ends. */
  function toggle() {
    if (running) stop("Stopped.");
    else start();
  }

  function stop(text) {
    running?.abort();
    running = null;
    fill(button, "Start tap");
    fill(status, text);
  }

  async function start() {
    stop("Starting…");
    const current = (running = new AbortController());
    seen = missed = 0;
    for (const element of [problem, limit, step]) fill(element);
    fill(button, "Stop tap");
    const query = new URLSearchParams(inputs.map((input) => [input.name, input.value.trim()]).filter(([, value]) => value));
    try {
      await stream(`${path`/v1/mesh/tap/${service}`}?${query}`, add, { signal: AbortSignal.any([current.signal, page.signal]), onHeaders });
      if (running === current) stop("The node closed the tap.");
    } catch (error) {
      if (running !== current || page.signal.aborted) return;
      stop("Stopped.");
      fill(problem, error.message);
      offerStep(error.reason);
    }
  }

  function onHeaders(headers) {
    const warning = headers.get("X-Lictor-Warning");
    fill(limit, warning && `Note: ${warning}.`);
    offerStep(headers.get("X-Lictor-Reason"));
  }

  const offerStep = (reason) => fill(step, reason === "no-protocol" && protocolButton(service, () => void start()));

  /** The rows of the previous tap stay until there is a new call. */
  function add(batch) {
    if (!seen && batch.length) fill(body);
    seen += batch.length;
    missed += batch.reduce((sum, call) => sum + call.Missed, 0);
    const text = seen ? "Running." : "Waiting for calls…";
    if (status.textContent !== text) fill(status, text);
    if (!seen && body.hasChildNodes()) fill(totals, "These calls are from the previous tap.");
    if (!batch.length) return;
    body.prepend(...batch.slice(-ROWS_MAX).reverse().map(row));
    while (body.childElementCount > ROWS_MAX) body.lastChild.remove();
    calls.hidden = false;
    fill(totals, plural(seen, "call"), seen > ROWS_MAX && `, of which the last ${ROWS_MAX} are shown`, missed > 0 && `. ${count(missed)} more were skipped: narrow the filters`, ".");
  }

  const element = h("section", { class: "card tap", "aria-label": "Live tap" }, h("header", {}, h("h2", {}, "Live tap"), status), unreported, controls, problem, limit, step, calls, totals);
  return { element, setUnreported: (value) => (unreported.hidden = !value) };
}

function row(call) {
  const isLocal = call.Outcome !== "app";
  const failed = call.Status >= 500 || (!call.Status && isLocal) || GRPC_SERVER_ERRORS.includes(call.GRPCStatus);
  const tone = failed ? "bad" : call.Status >= 400 || (call.GRPCStatus ?? "OK") !== "OK" ? "warn" : "good";
  const destination = (call.Gateway && call.Destination) || call.Instance || "–";
  const cells = [
    CLOCK.format(new Date(call.Time)),
    h("span", { class: `badge ${tone}` }, call.GRPCStatus || call.Status || call.Protocol),
    [h("code", { dir: "auto" }, call.Method ? `${call.Method} ${call.Host ?? ""}${call.Path}` : "connection"), isLocal && h("span", { class: "faint" }, ` ${call.Outcome}`)],
    h("bdi", {}, call.SourceInstance || call.Source || "–"),
    h("bdi", {}, destination, call.Gateway && call.Instance && ![call.Gateway, destination].includes(call.Instance) && h("span", { class: "faint" }, ` ${call.Instance}`)),
    ms(call.DurationMs),
  ];
  return h("tr", {}, cells.map((cell, n) => h("td", { class: COLUMNS[n][1] }, cell)));
}
