// Tells the user whether the proxies enforce a change that may narrow access, as the commands do.
import { evaluate, get, path, token } from "../api.js";
import { plural } from "../parts/format.js";
import { toast } from "../parts/toast.js";

const WAIT = "5s";
const AGAIN_MS = 2000;
const HOSTS_MAX = 5;
const ON_ANY_VIEW = { quiet: true, signal: null };

/** Like `confirmChanges`, for an intention that was just written or deleted. Each side may be `SERVICE:INSTANCE`. */
export const confirmIntention = (what, source, destination, before) =>
  confirmStored(what, `intention/${source} => ${destination}`, path`/v1/connect/intentions/exact?source=${source}&destination=${destination}`, before);

/** The same for a configuration entry. */
export const confirmEntry = (what, kind, name, before) => confirmStored(what, `${kind}/${name}`, path`/v1/config/${kind}/${name}`, before);

/** What is stored may differ from what was sent, for example by an inherited JWT. */
const confirmStored = (what, id, url, Before) =>
  get(url, { ...ON_ANY_VIEW, missing: true }).then((After) => ({ Before, After }), () => ({})).then((states) => confirmChanges(what, [{ Object: id, ...states }]));

/** Wait for the proxies that the node names for these changes, given as in the history. Show the result, also on another view. */
export async function confirmChanges(what, changes) {
  const writer = token.get();
  let shown = null;
  const show = (result) => {
    shown?.close();
    shown = result && token.get() === writer ? toast(`${what}: ${result[0]}`, result[1]) : null;
  };
  try {
    const { data: scope } = await evaluate("/v1/internal/ui/enforcement-scope", changes, ON_ANY_VIEW);
    if (!scope.length) return;
    show(["waiting for the proxies…", "note"]);
    const ask = (...more) => get(`/v1/connect/enforcement?${new URLSearchParams([...scope, ...more])}`, ON_ANY_VIEW);
    let report = await ask(["wait", WAIT]);
    show(describe(report));
    // Until the message is closed, it follows the proxies that may still catch up.
    while (shown?.isOpen() && report.Problems.some(({ State }) => ["behind", "down"].includes(State))) {
      await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
      const last = report;
      if (!document.hidden) report = await ask(["at", last.Index]).catch(() => last);
      if (shown.isOpen() && String(describe(report)) !== String(describe(last))) show(describe(report));
    }
  } catch (error) {
    show([`cannot confirm that the proxies have applied it: ${error.message}`, "warn"]);
  }
}

/** Return a report's text and tone; null if no proxy is affected. */
function describe({ Verdict, Enforced, Problems }) {
  if (Verdict === "no-proxies") return null;
  if (Verdict === "enforced") return [`enforced on ${proxies(Enforced)}`, "good"];
  const details = [...Problems.map(describeProblem), Enforced > 0 && `Confirmed by ${proxies(Enforced, "other ")}`].filter(Boolean).join(". ");
  if (Verdict === "not-enforced") return [`stored, but not enforced everywhere. ${details}.`, "bad"];
  const isLenient = Problems.some(({ State }) => State === "lenient");
  return [`${isLenient ? "applied, but denied calls still pass" : "cannot confirm that it is enforced"}. ${details}.`, "warn"];
}

const proxies = (number, adjective = "") => plural(number, `${adjective}proxy`, `${adjective}proxies`);

function describeProblem({ Message, Datacenter, Count, Proxies }) {
  const named = Proxies.slice(0, HOSTS_MAX).map(({ Node, ID }) => `${Node} (${ID})`);
  const others = Count > named.length && proxies(Count - named.length, named.length ? "more " : "hidden ");
  const where = [[...named, others].filter(Boolean).join(", "), Datacenter && `datacenter ${Datacenter}`].filter(Boolean).join(" in ");
  return where ? `${where}: ${Message}` : Message;
}
