// Finds the intention that applies to a pair of services, for the matrix.
//
// It uses the sidecars' precedence: an exact destination wins first, then an exact source. Intentions for individual
// instances are ignored, because traffic is recorded per service.

export const ANY = "*";
export const PAIR = (source, destination) => `${source}\n${destination}`;

/** Return what an intention does: "allow", "deny", or "requests" when its permissions decide each request. */
export const effect = (row) => (row.Permissions?.length ? "requests" : row.Action === "allow" ? "allow" : "deny");

/** Whether an intention names an individual instance, on either side. */
export const ofInstance = (row) => Boolean(row.SourceService || row.DestinationService);

/** Return a function that finds the intention which decides a pair; null where none matches. */
export function decider(intentions) {
  const known = new Map();
  for (const row of intentions) if (!ofInstance(row)) known.set(PAIR(row.SourceName, row.DestinationName), row);
  return (source, destination) => {
    for (const to of [destination, ANY]) {
      const found = known.get(PAIR(source, to)) ?? known.get(PAIR(ANY, to));
      if (found) return found;
    }
    return null;
  };
}
