// Finds the intention that applies to a pair of services, for the matrix.
//
// It uses the sidecars' precedence: an exact destination wins first, then an exact source. Intentions for individual
// instances are shown as overrides, because traffic is recorded per service.

export const ANY = "*";
export const PAIR = (source, destination) => `${source}\n${destination}`;

/** Return what an intention does: "allow", "deny", or "requests" when its permissions decide each request. */
export const effect = (row) => (row.Permissions?.length ? "requests" : row.Action === "allow" ? "allow" : "deny");

/** Return the named ports that an intention is limited to, in words; empty for all. */
export const onPorts = (row) => (row.Ports?.length ? ` on ${row.Ports.join(", ")}` : "");

/** Whether an intention names an individual instance, on either side. */
export const ofInstance = (row) => Boolean(row.SourceService || row.DestinationService);

/** Return an intention's source as it is named in the traffic. */
export const callerOf = (row) => (row.SourcePeer ? `${row.SourceName}@${row.SourcePeer}.peer` : row.SourceName);

/** Split a name in the traffic, such as "web", "web@dc2" or "web@eu.peer", into its service and its cluster. */
export function locate(name) {
  const [, service = name, cluster = "", peer] = /^(.+)@([\w.-]+?)(\.peer)?$/.exec(name) ?? [];
  return { service, datacenter: peer ? "" : cluster, peer: peer ? cluster : "" };
}

/** Return a caller as an intention's source: a federated datacenter's "web" is "web", and a peer's is "peer:eu/web". */
export function sourceOf(name) {
  const { service, peer } = locate(name);
  return peer ? `peer:${peer}/${service}` : service;
}

/** Return a function that finds the intention which decides a pair; null where none matches. */
export function decider(intentions) {
  const known = new Map();
  const inPeer = (peer, name) => (peer ? `peer:${peer}/${name}` : name);
  for (const row of intentions) {
    if (!ofInstance(row)) known.set(PAIR(inPeer(row.SourcePeer, row.SourceName), row.DestinationName), row);
  }
  return (caller, destination) => {
    const [source, any] = [sourceOf(caller), inPeer(locate(caller).peer, ANY)];
    for (const to of [destination, ANY]) {
      const found = known.get(PAIR(source, to)) ?? known.get(PAIR(any, to));
      if (found) return found;
    }
    return null;
  };
}

/** Return the services whose calls an intention concerns, as they are named in the traffic. */
export const servicesOf = (row) => [row.SourceService || callerOf(row), row.DestinationService || row.DestinationName];

const rank = (name, service) => (name === ANY ? 0 : 1 + Boolean(service));
const specificity = (row) => 3 * rank(row.DestinationName, row.DestinationService) + rank(row.SourceName, row.SourceService);

/** Return the intentions for a pair's instances that outrank `decided` (null for the default) and contradict `result`. */
export function overrides(intentions, caller, destination, decided, result) {
  const { service, peer } = locate(caller);
  const candidates = intentions.filter(
    (row) =>
      ofInstance(row) &&
      (row.SourcePeer ?? "") === peer &&
      [service, ANY].includes(row.SourceService || row.SourceName) &&
      [destination, ANY].includes(row.DestinationService || row.DestinationName) &&
      (!decided || specificity(row) > specificity(decided)),
  );
  const covers = (other, row, side) => !other[`${side}Service`] || (row[`${side}Service`] && other[`${side}Name`] === row[`${side}Name`]);
  const isShadowed = (row) => candidates.some((other) => specificity(other) > specificity(row) && covers(other, row, "Source") && covers(other, row, "Destination"));
  return candidates.filter((row) => (effect(row) !== result || result === "requests") && !isShadowed(row));
}

const matchesAll = ({ HTTP, JWT }) => HTTP.PathPrefix === "/" && !HTTP.Methods?.length && !HTTP.Header?.length && !JWT;
const allowsSome = (permissions) => permissions.find((one) => one.Action === "allow" || matchesAll(one))?.Action === "allow";

/** Return "allow" if all calls of a pair pass, "deny" if none does, and otherwise "requests". `winners`: see `overrides`. */
export function verdictOf(decided, byDefault, winners) {
  const of = (row) => (row.Permissions?.length && !allowsSome(row.Permissions) ? "deny" : effect(row));
  const general = decided ? of(decided) : byDefault;
  return winners.every((row) => of(row) === general) ? general : "requests";
}
