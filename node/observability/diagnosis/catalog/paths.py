"""The codes that only ``lictor why`` reports: what blocks one path, and what its probes found."""

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import NODE, PROXY, SERVICE
from node.observability.diagnosis.catalog.calls import (
    ALLOW_CASES,
    EXTERNAL_TLS,
    RAISE_LIMIT,
    START_APP,
    START_PROXY,
    WHERE_TO_LISTEN,
)
from node.observability.diagnosis.catalog.cluster import CLOCK_SKEW
from node.observability.diagnosis.catalog.configuration import CHECK_LINK, NOT_LINKED
from node.observability.diagnosis.catalog.instances import (
    BY_EXHAUSTION,
    EGRESS_REMEDY,
    POD_CANNOT_JOIN,
    WRONG_ADDRESS,
)
from node.observability.diagnosis.findings import REFUSED, STOPPED, UNVERIFIED, WARNING, Code
from raftstate.model.proxy.aliases import GATEWAY_EXCEPTION
from raftstate.model.proxy.normalization import KEEP_ADVICE

_CHAIN = "lictor config chain {chain!q}"
_REGISTER = "on its host: lictor services register -name {service!q} -port PORT"
_CREATE = "lictor intentions create -from {caller!q} -to {target!q}"
_GET = "lictor intentions get {pair!q}"
_FIXES = {
    Case.EXACT: _CREATE + " -replace",
    Case.DELETED: "delete the intention that denies it: lictor intentions delete {pair!q}",
    Case.OVERRULED: "the intention {obstacle} denies it even if {caller} => {service} allows it. If that is not "
    "intended, change it: " + _GET,
    Case.PORTS: "change the Ports of the intention {obstacle}: " + _GET,
}
_OWN_COPY = "that intention also applies to other services, so copy it to {caller} => {service}, and "
_NOT_ACCEPTED = "{instance} does not accept the call: {error}"
_OPEN_PORT = "allow traffic to {address} from the hosts of {source}, and check that no other process listens there"
_BY_CLOCK = [(NODE, [CLOCK_SKEW])]
_BY_PROXY = [*BY_EXHAUSTION, (PROXY, [WRONG_ADDRESS])]
_AT_LISTENER = "listener {listener} of the gateway {instance}, at {address}: {error}"

# fmt: off
HIDDEN = Code(
    "hidden-by-acls", "hidden", UNVERIFIED,
    "this token cannot see {what}: it needs {permission}",
    "use a token with that permission: -token-file FILE, or LICTOR_HTTP_TOKEN",
)
NOT_REGISTERED = Code(
    "not-registered", "not-registered", STOPPED,
    "{service} is not registered: the catalog has no instance of it",
    "{suggestion}" + _REGISTER,
    {Case.HOSTNAME: "if it is a hostname, no Destination matches it: see docs/tasks/egress.md. Otherwise, "
     + _REGISTER,
     Case.KUBERNETES: "{suggestion}if it runs in Kubernetes, look for its pods with kubectl get pods -A: write it "
     "as NAMESPACE/NAME, and check that its pods have sidecars. Otherwise, " + _REGISTER,
     Case.ACCOUNT: "no pod with a sidecar has this service account or is selected by this Service: check the name, "
     "and look for its pods with kubectl get pods -A -L lictor-injected"},
    [(SERVICE, [POD_CANNOT_JOIN])],
)
NO_UPSTREAM = Code(
    "no-upstream", "upstream", STOPPED,
    "the sidecar of {source} has no upstream for {service}",
    "restart it with -upstreams {service!q} in addition to its current upstreams (or add the upstream to its "
    "registration), and point the application at the address printed by `lictor connect env -service-id {id!q}`. "
    "If you have added it with `services add`, run this on {node} instead, with an -upstream for each of its current "
    "upstreams too: lictor services add {source!q} -id {id!q} -upstream {upstream!q}",
    {Case.PORT: "its port {port} needs an upstream of its own: restart the sidecar with {service}:{port} in "
     "-upstreams"},
)
SERVICE_UNREADABLE = Code(
    "service-unreadable", "upstream", STOPPED,
    "the transparent proxy of {source} cannot route to {service}: its ACL token lacks service:read on that service",
    'add this rule to the token\'s policy: service "{service}" {{ policy = "read" }}',
)
ENVOY_TO_EXTERNAL = Code(
    "envoy-to-external-service", "upstream", STOPPED,
    "the sidecar of {source} is Envoy, which cannot reach external services",
    "replace it with the built-in sidecar: lictor connect proxy -sidecar-for {id!q}",
)
NO_GATEWAY_ROUTE = Code(
    "no-gateway-route", "route", STOPPED,
    "the gateway {source} has no route to {service}",
    "write an http-route or tcp-route entry; see docs/tasks/ingress.md",
)
CHAIN_INVALID = Code(
    "chain-invalid", "route", STOPPED, "the configuration entries produce no route to {service}: {error}", _CHAIN
)
TARGET_EMPTY = Code(
    "target-empty", "route", STOPPED, "{routed}, which has no instances", _CHAIN,
    {Case.SUBSET: "check that the Filter of subset {subset} matches an instance's Meta, Tags or health: " + _CHAIN},
)
_CORRECT_SUBSET = "correct the subset: lictor config read -kind service-resolver -name {service!q}"
SUBSET_UNUSABLE = Code(
    "subset-unusable", "route", STOPPED,
    "{target} has no instances, because its filter {filter} cannot be applied: {error}", _CORRECT_SUBSET,
)
SUBSET_UNMATCHED = Code(
    "subset-unmatched", "route", WARNING,
    "the filter {filter} of {target} matches no instance", "start such an instance, or " + _CORRECT_SUBSET,
)
ROUTED_ELSEWHERE = Code(
    "routed-elsewhere", "route", STOPPED,
    "calls to {service} succeed, but go to {targets}: {entry} routes them there", _CHAIN,
)
NO_INTENTION = Code(
    "no-intention", "denied", REFUSED, "denied: no intention allows {caller} to call {service}", _CREATE, _FIXES
)
DENIED_BY_INTENTION = Code(
    "denied-by-intention", "denied", REFUSED, "denied by intention {intention}", _CREATE, _FIXES
)
DENIED_BY_PORTS = Code(
    "denied-by-ports", "denied", REFUSED, "the call to {port} is denied by intention {intention}: {reason}",
    "change its Ports: " + _GET,
    {Case.SHARED: _OWN_COPY + "change the Ports of the copy: " + _GET},
)
DENIED_ON_TCP_PORT = Code(
    "denied-on-tcp-port", "denied", REFUSED,
    "the call to {port} is denied: its protocol is tcp, and intention {intention} allows only HTTP requests",
    "set the port's Protocol in the service-defaults of {service}, or give the intention an Action and no JWT",
)
PORT_UNKNOWN = Code(
    "port-unknown", "port", STOPPED, "no sidecar of {service} serves a port named {port}; its named ports: {names}",
    "correct the name, or add the port to the Ports of its registration",
)
DENIED_BY_PERMISSIONS = Code(
    "denied-by-permissions", "denied", REFUSED,
    "{request} is denied by the permissions of intention {intention}: {reason}",
    "add a permission to it: " + _GET,
    {Case.DENY_PERMISSION: "if that is not intended, change the permission: " + _GET,
     Case.SHARED: _OWN_COPY + "add a permission to the copy: " + _GET,
     Case.KEEP_PATH: KEEP_ADVICE,
     Case.KEEP_AND_PERMIT: KEEP_ADVICE + ", and add a permission for the path: " + _GET,
     Case.AMBIGUOUS_PATH: "send the path in its plain form; even with KEEP_UNCHANGED, some interpretation of it "
     "would be denied"},
)

CLUSTER_NOT_TRUSTED = Code("cluster-not-trusted", "certificate", STOPPED, NOT_LINKED, CHECK_LINK)
REMOTE_CALLER_REVOKED = Code(
    "remote-caller-revoked", "revoked", STOPPED,
    "calls from {source} are rejected: {reason}", "the operator of {place} must restore the identity",
)
NOT_EXPORTED = Code(
    "not-exported", "denied", REFUSED,
    "denied: {service} is not exported to peer {peer}", "add {peer} to its Consumers in the exported-services entry",
)
TARGET_NOT_EXPORTED = Code(
    "target-not-exported", "route", STOPPED,
    "calls to {chain} are routed to {target}, which is not exported to peer {peer}",
    "lictor services export -name {target!q} -consumer-peers {peer!q}, or change the route: " + _CHAIN,
)
NO_TARGET_EXPORTED = Code(
    "no-target-exported", "route", STOPPED,
    "calls to {chain} are routed to no service that is exported to peer {peer}", _CHAIN,
)
REMOTE_TARGET_NOT_EXPORTED = Code(
    "remote-target-not-exported", "route", STOPPED,
    "{target} is exported, but its resolver or splitter there selects no exported service",
    "in {place}: export the targets of " + _CHAIN,
)
REMOTE_INSTANCES_UNKNOWN = Code(
    "remote-instances-unknown", "route", UNVERIFIED,
    "the current instances of {target} are not known: {error}. Running sidecars keep calling the last known "
    "instances, so their calls may still succeed",
    "check the link: lictor status",
)
REMOTE_SUBSET_INVALID = Code(
    "remote-subset-invalid", "route", STOPPED,
    "{target} has no instances: {error}", "correct the subset in its service-resolver",
)
REMOTE_NOT_REGISTERED = Code(
    "remote-not-registered", "not-registered", STOPPED,
    "{target} has no instance with a sidecar{or_unexported}",
    "in {place}: start it with its sidecar",
    {Case.PEER: "in {place}: export it to this cluster, and start it with its sidecar"},
)

ROOT_NOT_VALID_YET = Code(
    "root-not-valid-yet", "certificate", STOPPED,
    "the active root certificate is not valid until {valid_from} ({error})",
    "if the clocks are right now, replace it: lictor ca rotate", explained_by=_BY_CLOCK,
)
PROBE_CERTIFICATE = Code(
    "probe-certificate", "certificate", STOPPED,
    "certificate verification failed between {source} and {instance}: {error}",
    "check that both agents can reach a server to renew certificates, and that their clocks agree: lictor check",
    explained_by=_BY_CLOCK,
)
PROBE_REMOTE_CERTIFICATE = Code(
    "probe-remote-certificate", "certificate", STOPPED,
    "{source} does not accept the certificate of {instance}: {error}",
    "check the link to its cluster, which delivers the root certificates: lictor status", explained_by=_BY_CLOCK,
)
PROBE_REMOTE_DISTRUSTS = Code(
    "probe-remote-distrusts", "certificate", STOPPED, _NOT_ACCEPTED,
    "in {place}, check the link, and that the sidecar supports other clusters", explained_by=_BY_CLOCK,
)
PROBE_REMOTE_APP = Code("probe-remote-app", "app", STOPPED, _NOT_ACCEPTED, "check the application in {place}")
PROBE_REVOKED = Code(
    "probe-revoked", "revoked", STOPPED, _NOT_ACCEPTED, "lictor identity list",
    {Case.REMOTE: "check the revoked identities of {place}, and of this cluster"},
)
PROBE_CALLER_HUNG = Code(
    "probe-caller-hung", "sidecar", STOPPED,
    "the proxy of {source} is stopped or hung: {error}", "resume its process, or kill it and start it again",
)
PROBE_CALLER_EXHAUSTED = Code(
    "probe-caller-exhausted", "sidecar", STOPPED,
    "the proxy of {source} cannot open a connection to {address}: {error}",
    "check its log, its open file limit, and its host's free ports and memory",
)
PROBE_LIMITED = Code(
    "probe-limited", "limited", STOPPED, _NOT_ACCEPTED, RAISE_LIMIT[Case.USUAL],
    {Case.REMOTE: RAISE_LIMIT[Case.UNKNOWN]}
)
PROBE_NOT_RELAYED = Code(
    "probe-not-relayed", "port", STOPPED,
    "the sidecar of {instance} cannot be reached through {address}: {error}",
    "check the mesh gateways of both clusters with lictor status, and the firewall between them",
)
PROBE_NO_MESH_GATEWAY = Code(
    "probe-no-mesh-gateway", "port", STOPPED,
    "{instance} is reached through mesh gateways, but {error}",
    "start a mesh gateway in each cluster; see docs/tasks/cross-cluster-traffic.md#mesh-gateways",
)
_UNREACHABLE = "the sidecar of {instance} cannot be reached at {address}: {error}"
PROBE_UNREACHABLE = Code(
    "probe-unreachable", "port", STOPPED, _UNREACHABLE, _OPEN_PORT,
    {Case.REFUSED: START_PROXY + "; if it is running, " + _OPEN_PORT}, _BY_PROXY,
)
PROBE_TIMEOUT = Code(
    "probe-timeout", "port", STOPPED, _UNREACHABLE,
    "check that its process is not stopped or hung; otherwise " + _OPEN_PORT, explained_by=_BY_PROXY,
)
PROBE_APP_DOWN = Code(
    "probe-app-down", "app", STOPPED, "the application {instance} is not accepting connections: {error}", START_APP,
    WHERE_TO_LISTEN,
)
PROBE_APP_INVALID = Code(
    "probe-invalid-response", "app", STOPPED,
    "the application {instance} sent {source} no valid response: {error}",
    "check the application's log, and that it uses the declared protocol: lictor config read -kind service-defaults "
    "-name {service!q}",
)
PROBE_EXTERNAL_DOWN = Code(
    "probe-external-down", "outside", STOPPED, "the gateway {instance} cannot reach {service}: {error}", EGRESS_REMEDY
)
PROBE_EXTERNAL_INVALID = Code(
    "probe-external-invalid-response", "outside", STOPPED, "{service} is reachable, but {error}", EXTERNAL_TLS
)
PROBE_DENIED = Code(
    "probe-denied", "denied", REFUSED, "denied by {instance}: {error}", "lictor intentions match {service!q}",
    {case: ALLOW_CASES[case] for case in (Case.TO_PEER, Case.TO_DATACENTER, Case.PORTS)},
)
PROBE_FAILED = Code("probe-failed", "unclear", STOPPED, _NOT_ACCEPTED, "check the log of its sidecar", is_vague=True)

URL_NO_LISTENER = Code(
    "url-no-listener", "port", STOPPED,
    "no gateway has an {scheme} listener for {host} on port {port}", "to see the listeners: lictor status -all",
)
URL_NO_CERTIFICATE = Code(
    "url-no-certificate", "certificate", STOPPED,
    "no certificate of listener {listener} is valid for {host}", "add a certificate for {host} to the listener",
)
URL_WRONG_CERTIFICATE = Code(
    "url-wrong-certificate", "certificate", STOPPED, _AT_LISTENER, "give the listener a valid certificate for {host}"
)
URL_WRONG_LISTENER = Code(
    "url-wrong-listener", "route", STOPPED, _AT_LISTENER, "check the Hostname of each listener on the port"
)
URL_HANDSHAKE_FAILED = Code(
    "url-handshake-failed", "port", STOPPED, _AT_LISTENER, "check its log on {node}: lictor logs {id!q}"
)
URL_NO_RULE = Code(
    "url-no-rule", "route", STOPPED,
    "no rule matches {request}, so the gateway {service} responds with 404",
    "check the routes' Parents, Hostnames and Matches: lictor status -all",
)
URL_NO_SERVICE = Code(
    "url-no-service", "route", STOPPED, "rule {number} of the route {route} has no service", "add one to its Services"
)
URL_OTHER_SPELLING = Code(
    "url-other-spelling", "route", STOPPED,
    "{request} is another spelling of {rule}, so the gateway responds with {answer}", GATEWAY_EXCEPTION,
)
URL_ESCAPES_PREFIX = Code(
    "url-escapes-prefix", "route", STOPPED,
    "the rewritten path escapes the route's prefix, so the gateway {service} responds with 400",
    "send the path without .. segments",
)
CERTIFICATES_MISSING = Code(
    "listener-certificates-missing", "certificate", STOPPED,
    "listener {listener} of the gateway {service} refers to certificates that do not exist: {names}",
    "write their configuration entries; see docs/tasks/ingress.md",
)
CERTIFICATE_AWAITED = Code(
    "listener-awaits-certificate", "certificate", STOPPED,
    "listener {listener} of the gateway {service} is waiting for its certificate {name}: {status}", "{fix}",
)
