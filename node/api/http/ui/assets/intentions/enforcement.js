// Tells the user whether the proxies enforce a change that may narrow access, as the commands do.
import { get, token } from "../api.js";
import { KINDS } from "../configuration/kinds.js";
import { plural } from "../parts/format.js";
import { toast } from "../parts/toast.js";
import { ANY } from "./rows.js";

const WAIT = "5s";
const HOSTS_MAX = 5;
const ofService = (name) => [["subject", "intentions"], ["service", name]];
const instancesAmong = (...sides) => sides.filter((side) => side.includes(":") && !side.startsWith("peer:")).map((side) => ["instance", side]);

/** Return whose proxies apply an intention, as parameters of /v1/connect/enforcement. Each side may be `SERVICE:INSTANCE`. */
export function scopeOfIntention(source, destination) {
  return [...ofService(destination), ...instancesAmong(source, destination)];
}

/** Return the same for an object of a kind; nothing if that kind does not decide about access. See raftstate/model/values/enforcers.py. */
export function scopeOfKind(kind, name = ANY) {
  if (kind === "intention") return ofService(name);
  const scopes = { gateways: [["subject", "gateways"]], "named-service": ofService(name), "all-services": ofService(ANY) };
  return (KINDS[kind]?.enforcers ?? []).flatMap((proxies) => scopes[proxies]);
}

/** Return the same for an entry that was just written, with the instances that its intentions restrict. */
export function scopeOfEntry(entry) {
  const field = (object, name) => Object.entries(object).find(([key]) => key.toLowerCase() === name)?.[1];
  const sources = entry.Kind === "service-intentions" ? [field(entry, "sources") ?? []].flat() : [];
  const restricted = sources.filter((source) => !field(source, "peer") && (field(source, "action") !== "allow" || field(source, "ports")));
  const instances = restricted.flatMap((source) => instancesAmong(field(source, "name") ?? "", entry.Name));
  return [...scopeOfKind(entry.Kind, entry.Name), ...instances];
}

/** Wait for the proxies in `scope` after a write, and show the result, also on another view. `what`: the change. */
export async function confirmEnforcement(what, scope) {
  if (!scope.length) return;
  const writer = token.get();
  const stopWaiting = toast(`${what}: waiting for the proxies…`, "note");
  const query = new URLSearchParams([...scope, ["wait", WAIT]]);
  const result = await get(`/v1/connect/enforcement?${query}`, { quiet: true, signal: null }).then(describe, (error) => [`cannot confirm that the proxies have applied it: ${error.message}`, "warn"]);
  stopWaiting();
  if (result && token.get() === writer) toast(`${what}: ${result[0]}`, result[1]);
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
