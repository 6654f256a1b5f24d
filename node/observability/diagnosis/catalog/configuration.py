"""The codes for declared objects: services, upstreams, gateways, routes, certificates and other entries."""

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import CALLS, CLUSTER, NODE, OBJECT, PROXY, SERVICE, WHOLE_SERVICE
from node.observability.diagnosis.catalog.cluster import NODE_DOWN, PEERING_TERMINATED
from node.observability.diagnosis.catalog.enforcement import PROXY_BEHIND
from node.observability.diagnosis.catalog.instances import (
    BY_EXHAUSTION,
    ENVOY_REJECTED,
    INJECT,
    POD_CANNOT_JOIN,
    UNAVAILABLE,
    WRONG_ADDRESS,
)
from node.observability.diagnosis.findings import (
    DEGRADED,
    FAILING,
    NOTE,
    REFUSED,
    STOPPED,
    UNKNOWN,
    WARNING,
    WORKING,
    Code,
)
from raftstate.model.proxy.observations import REGRESSION_S

READ_ENTRY = "lictor config read -kind {kind!q} -name {name!q}"
IF_INTENDED = f"if the change is intended, this is reported for at most {REGRESSION_S / 60:.0f} minutes"
NOT_LINKED = "{place} is not linked with this cluster, or its mesh roots have not been accepted"
CHECK_LINK = (
    "check the name and the link: lictor status; the leader logs why it rejects a cluster's roots. Mesh calls cannot "
    "reach a cluster that still runs Consul"
)
BY_PEERING = (CLUSTER, [PEERING_TERMINATED])
DENIAL = "{effect}: calls from {source} to {service} {are_denied}: {reason}"
ALLOW = "to allow these calls: lictor intentions create {source!q} {service!q}"
REPLACE = "to allow these calls: lictor intentions create -replace {source!q} {service!q}"
OVERRULED = {
    Case.OVERRULED: "if that is not intended, change the intentions that deny them: lictor intentions match "
    "{service!q}"
}
_LISTENER = "listener {listener} of the gateway {gateway}"
_UPSTREAM = "the upstream {upstream} of {instance}"
_REPLACE_CERTIFICATE = {
    Case.USUAL: "write the {kind} entry with a valid certificate",
    Case.FILE: "replace {path} and its key on {node}",
}
_IN_BACKUPS = "was stored unencrypted, so older backups, exports and Raft logs still contain it"
_WRITE_ROUTE = "write a route with the parent {service}; see docs/tasks/ingress.md"

# fmt: off
SERVICE_NOT_REGISTERED = Code(
    "service-not-registered", "not-registered", STOPPED,
    "{service} is not registered, so it has no instance; it is needed by {users}",
    "{suggestion}start {service} with its sidecar, or remove the reference",
    {Case.EXTERNAL: "{suggestion}register {service} in the catalog or set a Destination in its service-defaults, or "
     "remove the reference"},
    explained_by=[(SERVICE, [POD_CANNOT_JOIN])], state=FAILING, removes_entry=True,
)
SERVICE_NOT_IN_MESH = Code(
    "service-not-in-mesh", "sidecar", STOPPED,
    "{service} has no sidecar, and no terminating gateway serves it; it is needed by {users}",
    "on {host}: lictor connect -service-id {id!q}; if it is an external service, add it to a terminating-gateway "
    "entry",
    {Case.EXTERNAL: "add {service} to a terminating-gateway entry", Case.KUBERNETES: INJECT},
    explained_by=[(WHOLE_SERVICE, UNAVAILABLE)], state=FAILING,
)
SERVICE_NOT_LINKED = Code(
    "service-not-linked", "not-registered", STOPPED,
    "{service} cannot be called: " + NOT_LINKED + "; it is needed by {users}",
    CHECK_LINK,
    {Case.PEER: CHECK_LINK + ". Peerings are not replicated: each datacenter that uses this entry needs its "
     "own, named {peer}"},
    explained_by=[BY_PEERING], state=FAILING,
)
MISSING_SERVICE = [SERVICE_NOT_REGISTERED, SERVICE_NOT_IN_MESH, SERVICE_NOT_LINKED]
UPSTREAM_NOT_LISTENING = Code(
    "upstream-not-listening", "port", STOPPED,
    _UPSTREAM + " is not listening: {error}", "free the port, or give the upstream another one",
)
UPSTREAM_BLOCKED = Code(
    "upstream-blocked", "port", STOPPED,
    _UPSTREAM + " accepts no connections at {address}: {error}",
    "check the firewall on {node}: it must allow local connections to {address}",
    explained_by=BY_EXHAUSTION,
)
UPSTREAM_AMBIGUOUS = Code(
    "upstream-ambiguous", "upstream", STOPPED,
    "{instance} has dialed a shared address: {error}",
    "call a name such as {service}.virtual.consul, or give each its own address or port",
)
UPSTREAM_WITHOUT_TARGET = Code(
    "upstream-without-target", "upstream", STOPPED,
    _UPSTREAM + " has no destination: {error}",
    "lictor config chain {service!q}", {Case.UNNAMED: "correct the upstream"},
)
REMOTE_UPSTREAM_WITHOUT_TARGET = Code(
    "remote-upstream-without-target", "upstream", STOPPED,
    _UPSTREAM + " has no destination: {error}",
    explained_by=[(SERVICE, [SERVICE_NOT_LINKED]), BY_PEERING], next_step="lictor why {source!q} {service!q}",
)
NO_TARGET = [UPSTREAM_AMBIGUOUS, UPSTREAM_WITHOUT_TARGET, REMOTE_UPSTREAM_WITHOUT_TARGET]
NOT_ENFORCED = (SERVICE, [PROXY_BEHIND])
"""Nothing says that calls are denied while a proxy of their destination may allow them."""
INTENTION_MISSING = Code(
    "intention-missing", "denied", REFUSED, DENIAL, ALLOW, OVERRULED, explained_by=[NOT_ENFORCED, (CALLS, [])]
)
INTENTION_DENIES = Code(
    "intention-denies", "denied", WARNING, DENIAL, REPLACE,
    {Case.INSTANCE: "if that is not intended, delete the instance's intention", **OVERRULED},
    explained_by=[NOT_ENFORCED, (CALLS, [])], state=FAILING, is_deliberate=True,
)

GATEWAY_NOT_RUNNING = Code(
    "gateway-not-running", "not-registered", STOPPED,
    "the gateway {service} is not running: {output}",
    "on its host: lictor gateway {service!q}", {Case.REPORTED: "{fix}"},
)
NO_INSTANCE = "no instance of it is registered"
GATEWAY_WITHOUT_ENTRY = Code(
    "gateway-without-entry", "missing-entry", STOPPED,
    "the gateway {service} is registered, but there is no {kind} {service!r}, so it serves nothing",
    "write the entry with lictor config write, or stop the gateway {service}",
)
GATEWAY_UNVERIFIED = Code(
    "gateway-unverified", "unknown", DEGRADED,
    "the gateway {service} cannot be verified: {id} runs on {node}, whose agent is not responding",
    "start the agent on {node}",
    explained_by=[(NODE, NODE_DOWN)], state=UNKNOWN,
)
MESH_GATEWAY_CUT_OFF = Code(
    "mesh-gateway-cut-off", "port", STOPPED,
    "{gateways} cut off from {place}: {error}", "check the mesh gateways of {place}, and the firewall between them",
    explained_by=BY_EXHAUSTION,
)
LISTENER_NOT_LISTENING = Code(
    "listener-not-listening", "port", STOPPED,
    _LISTENER + " is not listening: {error}", "free port {port} on {node}, or change the listener's Port",
    explained_by=BY_EXHAUSTION,
)
LISTENER_UNUSABLE = Code(
    "listener-unusable", "route", STOPPED,
    _LISTENER + " has no usable routes: {error}",
    "correct the entries that the error mentions: " + READ_ENTRY,
)
LISTENER_BLOCKED = Code(
    "listener-blocked", "port", STOPPED,
    _LISTENER + " accepts no connections at {address}: {error}", "check the firewall for port {port} on {node}",
    explained_by=BY_EXHAUSTION,
)
LISTENER_UNVERIFIED = Code(
    "listener-unverified", "unknown", DEGRADED,
    _LISTENER + " cannot be verified: {reason}",
    "check that the gateway is running on {node}", {Case.SILENT: "check the agent's log on {node}"},
    explained_by=BY_EXHAUSTION, state=UNKNOWN,
)
ROUTE_NOT_ATTACHED = Code(
    "route-not-attached", "route", STOPPED,
    "{kind} {name} is not attached to the gateway {parent}: {error}", "{suggestion}correct the route: " + READ_ENTRY,
    state=FAILING,
)
LISTENER_WITHOUT_ROUTE = Code(
    "listener-without-route", "route", DEGRADED,
    _LISTENER + " has no route",
    _WRITE_ROUTE,
    {Case.HOSTNAME: "check that its Hostname, {hostname}, matches those of its routes, or " + _WRITE_ROUTE},
    explained_by=[(OBJECT, [ROUTE_NOT_ATTACHED])], state=FAILING,
)
PORT_MOVED = Code(
    "listener-moved", "port", STOPPED,
    _LISTENER + " moved from port {port} to {new_port} while it had steady traffic: connections to {port} are "
    "refused, and no client has used {new_port}",
    "point its clients or load balancer at port {new_port}, or restore port {port}; " + IF_INTENDED,
    explained_by=[(OBJECT, [LISTENER_NOT_LISTENING])], state=WORKING,
)
PORT_REMOVED = Code(
    "listener-removed", "port", STOPPED,
    _LISTENER + " was removed while it had steady traffic: connections to port {port} are refused",
    "restore the listener on port {port}; " + IF_INTENDED,
)
UPSTREAM_MOVED = Code(
    "upstream-moved", "port", WARNING,
    "the upstream {upstream} of {instance} moved from port {port} to {new_port} while it had steady traffic: "
    "connections to {port} are refused, and the application has not used {new_port}",
    "point the application at port {new_port}, or restore the upstream's LocalBindPort; " + IF_INTENDED,
)
UPSTREAM_REMOVED = Code(
    "upstream-removed", "port", WARNING,
    "the upstream {upstream} of {instance} was removed while it had steady traffic: connections to port {port} are "
    "refused",
    "restore the upstream in its registration; " + IF_INTENDED,
)
ROUTE_UNUSED = Code(
    "route-without-listener", "route", DEGRADED,
    "{kind} {name} is attached to no listener", "correct the route: " + READ_ENTRY, state=FAILING,
)
HOST_NOT_COVERED = Code(
    "host-not-covered", "certificate", STOPPED,
    "{kind} {name} serves {hosts}, but no certificate of " + _LISTENER + " covers that name: the certificate "
    "{certificates} is for {covered}",
    "add a certificate for {host} to the listener, or correct the route's Hostnames", state=FAILING,
)
CERTIFICATE_UNUSABLE = Code(
    "certificate-unusable", "certificate", STOPPED,
    "the certificate {certificate} is unusable: {error}", cases=_REPLACE_CERTIFICATE, state=FAILING,
)
CERTIFICATE_EXPIRED = Code(
    "certificate-expired", "certificate", STOPPED,
    "the certificate {certificate} expired on {date}", cases=_REPLACE_CERTIFICATE,
)
CERTIFICATE_NOT_ISSUED = Code(
    "certificate-not-issued", "certificate", STOPPED, "the certificate {name}: {status}", "{fix}", state=FAILING
)
CERTIFICATE_NOT_RENEWED = Code(
    "certificate-not-renewed", "certificate", WARNING, "the certificate {name}: {status}", "{fix}"
)
KEY_EXPOSED = Code(
    "key-exposed", "exposed-key", WARNING,
    "a private key in {kind} {name!r} " + _IN_BACKUPS,
    "replace the key wherever it is used; this warning ends with the next change to the {kind}",
)
CERTIFICATE_KEY_EXPOSED = Code(
    "certificate-key-exposed", "exposed-key", WARNING,
    "the private key of a certificate in {kind} {name!r} " + _IN_BACKUPS,
    "replace the key: write the entry with a certificate for a new key, and revoke the old certificate",
)
JWT_KEYS_MISSING = Code(
    "jwt-keys-missing", "token", STOPPED,
    "jwt-provider {name} has no keys on {nodes}, so its JWTs are rejected: {error}",
    "check its {setting}: " + READ_ENTRY,
)
JWT_KEYS_STALE = Code(
    "jwt-keys-stale", "token", WARNING,
    "jwt-provider {name} cannot refresh its keys on {nodes}, so only JWTs signed by a cached key are accepted: "
    "{error}",
    "check its {setting}: " + READ_ENTRY,
)
ENTRY_MISSING = Code(
    "entry-missing", "missing-entry", STOPPED,
    "{referrers} {refer} to {kind} {name!r}, which does not exist",
    "{suggestion}create it with lictor config write, or remove the reference", removes_entry=True,
)
BROKEN_GATEWAY = [
    GATEWAY_NOT_RUNNING, GATEWAY_WITHOUT_ENTRY, LISTENER_NOT_LISTENING, LISTENER_UNUSABLE, LISTENER_BLOCKED,
    LISTENER_WITHOUT_ROUTE, ROUTE_NOT_ATTACHED, HOST_NOT_COVERED, CERTIFICATE_UNUSABLE, CERTIFICATE_EXPIRED,
    CERTIFICATE_NOT_ISSUED, JWT_KEYS_MISSING, ENTRY_MISSING,
]
DESTINATION_DUPLICATED = Code(
    "destination-duplicated", "egress", WARNING,
    "{names} {each} have the Destination {destination}. A transparent proxy uses the first of them that is linked to "
    "a gateway and that its ACL token may read, and the others' intentions do not apply",
    "keep the address in one service-defaults entry",
)
WILDCARD_OMITS_SERVICES = Code(
    "wildcard-omits-services", "route", NOTE,
    "the wildcard of {kind} {name} exposes only services with its listener's protocol, so requests for {services} "
    "get a 404",
    "to expose them, add a listener with their protocol: " + READ_ENTRY,
)
FORWARDER_UNTRUSTED = Code(
    "forwarder-untrusted", "limited", NOTE,
    "{kind} {name} counts all requests from {forwarders} as one client each, and ignores their X-Forwarded-For",
    "if a caller is a reverse proxy, add it to TrustForwardedFor in service-defaults {name}",
)
PROXY_ERROR = Code(
    "proxy-error", "sidecar", WARNING,
    "the sidecar of {instance}: {error}", "check its log on {node}",
    explained_by=[
        (SERVICE, [*UNAVAILABLE, *MISSING_SERVICE, *NO_TARGET]),
        (PROXY, [UPSTREAM_NOT_LISTENING, LISTENER_NOT_LISTENING, GATEWAY_UNVERIFIED, WRONG_ADDRESS]),
        (NODE, [*NODE_DOWN, ENVOY_REJECTED, CERTIFICATE_UNUSABLE, CERTIFICATE_EXPIRED]),
    ],
)
