// The parts of an intention, and the names of its sides. verdicts.js asks the node which intention decides.

export const ANY = "*";
export const PAIR = (source, destination) => `${source}\n${destination}`;

/** Return what an intention does: "allow", "deny", or "requests" when its permissions decide each request. */
export const effect = (row) => (row.Permissions?.length ? "requests" : row.Action === "allow" ? "allow" : "deny");

/** Return the named ports that an intention is limited to, in words; empty for all. */
export const onPorts = (row) => (row.Ports?.length ? ` on ${row.Ports.join(", ")}` : "");

/** Return the JWT that an intention or a permission requires, in words; empty if it requires none. */
export const withJwt = ({ JWT, Action }) => (JWT?.Providers?.length && Action !== "deny" ? ` with a JWT from ${JWT.Providers.map((one) => one.Name).join(" or ")}` : "");

/** Return that an intention's denials have no effect, in words, if its destination is among the `audited` services. */
export function unenforced(row, audited) {
  const destination = servicesOf(row)[1];
  const affected = destination === ANY ? [...audited] : [destination].filter((name) => audited.has(name));
  const restricts = effect(row) !== "allow" || row.Ports?.length || withJwt(row);
  return restricts && affected.length && !row.SourcePeer ? notEnforced(affected) : "";
}

export const notEnforced = (services) => `Denials are not enforced: ${services.join(", ")} ${services.length > 1 ? "are" : "is"} in audit mode.`;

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

/** Return the services whose calls an intention concerns, as they are named in the traffic. */
export const servicesOf = (row) => [row.SourceService || callerOf(row), row.DestinationService || row.DestinationName];
