// The form for request-limits.
import { is, list, number, select, strings, text } from "./controls.js";

const PER = [["", "All requests together"], ["client", "Each client address"], ["caller", "Each calling service"], ["header", "Each value of a header"], ["claim", "Each value of a JWT claim"]];

const lowerCase = (choice) => choice.toLowerCase();

function dropKey(limit) {
  delete limit.Header;
  delete limit.Claim;
}

const LIMIT = [
  number("RequestsPerSecond", "Requests per second", { required: true, size: null }),
  number("RequestsMaxBurst", "Burst"),
  select("Per", "Applies to", PER, { changed: dropKey, restores: { Header: lowerCase, Claim: lowerCase } }),
  text("Header", "Header", { required: true, size: "full", when: is("Per", "header") }),
  strings("Claim", "Claim", { required: true, size: "full", when: is("Per", "claim"), hint: "For a nested claim, separate the names with commas." }),
  text("Match.HTTP.PathPrefix", "Path prefix", { placeholder: "Any", when: (limit) => !limit.Match?.HTTP?.PathExact && !limit.Match?.HTTP?.PathRegex }),
  strings("Match.HTTP.Methods", "Methods", { placeholder: "Any" }),
];

export const REQUEST_LIMITS = {
  nameHint: "The service or gateway to limit",
  controls: [list("Limits", "Limits", "limit", LIMIT, { cards: true, min: 1, fresh: () => ({ Per: "client", RequestsPerSecond: 10 }) })],
};
