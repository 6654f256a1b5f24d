"""The codes for calls that fail, from the traffic counters and from the failure streaks that proxies report."""

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import ALL_CALLS, CALLS, NODE, OBJECT, SERVICE, UPSTREAM, WHOLE_SERVICE
from node.observability.diagnosis.catalog.cluster import CLOCK_SKEW
from node.observability.diagnosis.catalog.configuration import (
    ALLOW,
    BROKEN_GATEWAY,
    BY_PEERING,
    DENIAL,
    IF_INTENDED,
    INTENTION_DENIES,
    INTENTION_MISSING,
    MISSING_SERVICE,
    NO_TARGET,
    NOT_ENFORCED,
    OVERRULED,
    READ_ENTRY,
    REPLACE,
)
from node.observability.diagnosis.catalog.instances import (
    APP_HUNG,
    BY_EXHAUSTION,
    EGRESS_REMEDY,
    ENVOY_REJECTED,
    EXTERNAL_UNREACHABLE,
    SIDECAR_UNREACHABLE,
    UNAVAILABLE,
    WRONG_ADDRESS,
)
from node.observability.diagnosis.findings import DEGRADED, NOTE, REFUSED, STOPPED, WARNING, Code
from raftstate.model.proxy.normalization import KEEP_ADVICE

WHY = "lictor why {source!q} {service!q}"
RAISE_LIMIT = {
    Case.USUAL: "if the limit is too low, raise it: " + READ_ENTRY,
    Case.UNKNOWN: "if the limit is too low, raise it",
}
START_APP = (
    "start the application, and check that it listens on the registered port, at its sidecar's LocalServiceAddress "
    "(by default 127.0.0.1), and that no firewall blocks that port: lictor catalog instances {service!q}"
)
WHERE_TO_LISTEN = {
    Case.DIALED: "start the application, and check that it listens on the registered port and that no firewall "
    "blocks that port. The sidecar of {id} connects to {dialed}; for another address, set LocalServiceAddress in its "
    "registration: lictor catalog instances {service!q}",
    Case.OTHER_PORT: "the sidecar of {id} connects to {dialed}, not to the registered port {registered}: start the "
    "application there, or correct LocalServiceAddress and LocalServicePort in the sidecar's registration",
}
EXTERNAL_TLS = "if it expects TLS, set its CAFile and SNI; otherwise " + EGRESS_REMEDY
ALLOW_CASES = {
    Case.USUAL: ALLOW,
    Case.EXACT: REPLACE,
    Case.AT_PORT: "to allow these calls: lictor intentions create {arguments!q}",
    **OVERRULED,
    Case.AMBIGUOUS_PATH: "send the paths in their plain form. Or " + KEEP_ADVICE + ", which forwards a path if the "
    "permissions allow all of its interpretations",
    Case.PERMISSIONS: "to allow these calls, add a permission to the intention that applies: lictor intentions match "
    "{service!q}",
    Case.PORTS: "to allow these calls, change the Ports of the intention that applies: lictor intentions "
    "match {name!q}",
    Case.DENY_PERMISSION: "if that is not intended, change the permission: lictor intentions match {service!q}",
    Case.INSTANCE: "if that is not intended, delete the instance's intention: lictor intentions match {service!q}",
    Case.FROM_PEER: "to allow these calls, export {service} to {peer} and run: lictor intentions create "
    "{arguments!q}",
    Case.TO_PEER: "the operator of peer {peer} must allow {source} from this cluster, in the intentions of {name}",
    Case.TO_DATACENTER: "to allow these calls: lictor intentions create {arguments!q}",
}
"""How to allow calls. A plain intention would override permissions, and open every path."""
_WATCH_5XX = "check the application's log, and watch the failing requests: lictor tap {service!q} -status 5xx"
_WATCH_CALLS = "check the application's log, and watch its calls: lictor tap {service!q}"
_STOP_TEST = "to stop the test early: lictor config delete -kind request-tests -name {name!q}"
_BLACKHOLED = {
    Case.BLACKHOLE: "a test black-holes connections to {service}; to stop it: lictor config delete -kind "
    "request-tests -name {service!q}, or in a local cluster: lictor cluster heal"
}
_ELSEWHERE = {
    Case.REMOTE: "check {remote_name} and its log in {place}",
    Case.ENVOY: "check that the application is running and listens on its registered port, and check its log and "
    "Envoy's log",
}
"""The remedies for a service whose calls cannot be tapped here."""
_CHECK_ABORTS = (
    "check the log of {service}, which may be crashing, at its connection limit, or expecting another protocol"
)
_ERRORS = "{share} of the {which} are failing{last_error}"
_EVIDENCE = ": {evidence}"
_CHECK_LISTENER = (
    "check that the listener's Protocol, ProxyProtocol, TLS and certificates are what its clients expect"
)
_OVERLOADED = "find the clients that hold the connections, or run more instances of the gateway"
_CHECK_PATH = "check that the host of {instance} and {processes} are up, and that no firewall blocks the path"
START_PROXY = (
    "nothing listens at that address: start the sidecar or gateway of {service}, or correct the address that it "
    "registers (for a mesh gateway, -address or -wan-address)"
)
_STATED = {
    **{case: ALLOW_CASES[case] for case in (Case.TO_PEER, Case.TO_DATACENTER, Case.PORTS)},
    Case.APP_DOWN: "start the application of {service}, and check that it listens on its registered port",
    Case.NO_INSTANCE: "start an instance, or correct the route or its subset's Filter: lictor config chain "
    "{service!q}; if the calls name a port, check that an instance declares it",
    Case.DIALED_INSTANCE: "start that instance with its sidecar, or remove its address from the callers",
    Case.UNHEALTHY: "fix the instances of {service}, or their health checks",
    Case.REFUSED: START_PROXY + "; if it is running, check that no firewall rejects its port",
}
"""The remedies for the causes that a caller's proxy states in its error."""

_BY_OUTAGE = [
    *BY_EXHAUSTION,
    (WHOLE_SERVICE, [*UNAVAILABLE, APP_HUNG, SIDECAR_UNREACHABLE, *MISSING_SERVICE, ENVOY_REJECTED]),
    (CALLS, NO_TARGET),
    BY_PEERING,
]
_NO_INSTANCE = [
    *_BY_OUTAGE,
    (SERVICE, [WRONG_ADDRESS, SIDECAR_UNREACHABLE, *MISSING_SERVICE, *UNAVAILABLE]),
    (NODE, [CLOCK_SKEW]),
]
_BY_INTENTION = (CALLS, [INTENTION_MISSING, INTENTION_DENIES])
_DENIED = "calls from {callers} to {service} {are_denied}: {reason}"

# fmt: off
CALLS_DENIED = Code("calls-denied", "denied", REFUSED, _DENIED, cases=ALLOW_CASES, explained_by=[_BY_INTENTION])
CALLS_DENIED_BY_RULE = Code(
    "calls-denied-by-rule", "denied", WARNING, _DENIED, cases=ALLOW_CASES,
    explained_by=[NOT_ENFORCED, _BY_INTENTION], is_deliberate=True,
)
REQUESTS_DENIED = Code("requests-denied", "denied", WARNING, _DENIED, cases=ALLOW_CASES)
CALLS_WERE_DENIED = Code(
    "calls-were-denied", "denied", WARNING,
    "calls from {callers} to {service} {are_denied}, but none was made in the last {age}: {reason}",
    cases=ALLOW_CASES, explained_by=[NOT_ENFORCED, _BY_INTENTION],
)
_DENIALS = [CALLS_DENIED, CALLS_DENIED_BY_RULE, REQUESTS_DENIED]
TARGET_DENIED = Code(
    "route-target-denied", "denied", WARNING, DENIAL, ALLOW, OVERRULED,
    explained_by=[NOT_ENFORCED, _BY_INTENTION, (CALLS, _DENIALS)],
)
CALLS_AUDITED = Code(
    "calls-audited", "audited", WARNING,
    "calls from {source} to {service} are allowed only by audit mode: {reason}", cases=ALLOW_CASES,
)
JWT_REJECTED = Code(
    "jwt-rejected", "denied", REFUSED,
    "{service} rejects requests from {source}: {reason}",
    "send a valid JWT with each request; see docs/tasks/authentication.md#jwt-authentication",
    {Case.NO_KEYS: "fix the jwt-provider that lictor status reports; see docs/tasks/authentication.md"},
    why="token",
)
RATE_LIMITED = Code("rate-limited", "limited", WARNING, "{reason}", cases=RAISE_LIMIT, is_deliberate=True)
CIRCUIT_BREAKER = Code(
    "circuit-breaker", "limited", STOPPED,
    "calls from {source} to {service} exceed a circuit breaker limit: {limit}",
    "find out why so many calls are open, or raise the limit in UpstreamConfig (or in the upstream's registration): "
    "lictor config read -kind service-defaults -name {source!q}",
    explained_by=[(CALLS, [])],
)
CALLER_REVOKED = Code(
    "caller-revoked", "unclear", STOPPED,
    "{service} cannot reach its upstreams: its identity is revoked: {reason}",
    next_step="lictor why {source!q} {destination!q}",
)
CALLS_FAILED_OVER = Code(
    "calls-failed-over", "unclear", WARNING,
    "calls from {source} could not reach any instance of {service}: {reason}. {outcome}",
    explained_by=_NO_INSTANCE, next_step=WHY,
)
CALLS_NOT_ACCEPTED = Code(
    "calls-not-accepted", "unclear", DEGRADED,
    "{share} of the calls from {source} to {service} are not accepted by an instance: {reason}",
    cases=_STATED, explained_by=_NO_INSTANCE, next_step=WHY, is_vague=True,
)
NO_INSTANCE_REACHED = Code(
    "no-instance-reached", "unclear", STOPPED,
    "calls from {callers} cannot reach any instance of {service}: {reason}",
    cases=_STATED, explained_by=_NO_INSTANCE, next_step=WHY, is_vague=True,
)
SUBSET_NOT_REACHED = Code(
    "subset-not-reached", "unclear", STOPPED,
    "calls from {callers} to a subset of {service} fail: {reason}",
    cases=_STATED, explained_by=_NO_INSTANCE, next_step=WHY, is_vague=True,
)
DIALED_INSTANCE_DOWN = Code(
    "dialed-instance-down", "sidecar", DEGRADED,
    "calls from {callers} to one instance of {service} fail: {reason}",
    _STATED[Case.DIALED_INSTANCE], explained_by=_NO_INSTANCE,
)
_REJECTIONS = [CALLS_NOT_ACCEPTED, DIALED_INSTANCE_DOWN, NO_INSTANCE_REACHED, SUBSET_NOT_REACHED, CIRCUIT_BREAKER]

TIMEOUT = Code(
    "timeout-exceeded", "timeout", STOPPED,
    "{calls} exceed a timeout ({setting} in {kind} {name})" + _EVIDENCE,
    "find out why {service} is slow, or raise the timeout: " + READ_ENTRY,
    explained_by=[*_BY_OUTAGE, (UPSTREAM, None), (ALL_CALLS, [])],
)
STREAM_CUT = Code(
    "stream-timeout", "timeout", STOPPED,
    "{calls} are cut during their response by a timeout ({setting} in {kind} {name})" + _EVIDENCE,
    "raise the timeout, which also applies to streamed responses: " + READ_ENTRY,
    explained_by=[*_BY_OUTAGE, (ALL_CALLS, [])],
)
AUTH_UNAVAILABLE = Code(
    "auth-service-unavailable", "errors", STOPPED,
    "{calls} fail" + _EVIDENCE,
    "check the log of the authentication service {service}, which may be hung or slow; to review ForwardAuth: "
    + READ_ENTRY,
    explained_by=[*_BY_OUTAGE, (ALL_CALLS, _REJECTIONS)],
)
AUTHZ_UNAVAILABLE = Code(
    "external-authz-unavailable", "errors", STOPPED,
    "{calls} fail" + _EVIDENCE,
    "check that the authorization server of {service} is running, and that it responds within Target.Timeout",
    explained_by=[*_BY_OUTAGE, (UPSTREAM, None)],
)
AUTHZ_DENIES = Code(
    "external-authz-denies", "denied", STOPPED,
    "{calls} are denied" + _EVIDENCE,
    "if they should be allowed, change the policy of the authorization server of {service}",
    explained_by=_BY_OUTAGE,
)
_APP_FAILS = [
    *_BY_OUTAGE, (SERVICE, [APP_HUNG]), (UPSTREAM, None),
    (CALLS, [TIMEOUT, STREAM_CUT, AUTH_UNAVAILABLE, AUTHZ_UNAVAILABLE, CIRCUIT_BREAKER]),
]
APP_NOT_LISTENING = Code(
    "app-not-listening", "errors", STOPPED, _ERRORS, START_APP, _ELSEWHERE | WHERE_TO_LISTEN,
    explained_by=[*_BY_OUTAGE, (SERVICE, [APP_HUNG])],
)
CONNECTIONS_RETRIED = Code(
    "connections-retried", "errors", WARNING,
    "an instance of {service} is starting or down, so calls are retried on the others: {error}",
    "unless it is starting, " + START_APP, explained_by=[(SERVICE, [*UNAVAILABLE, APP_HUNG])],
)
EXTERNAL_CALLS_FAIL = Code(
    "external-calls-failing", "errors", STOPPED, _ERRORS,
    explained_by=[(SERVICE, [EXTERNAL_UNREACHABLE]), *_APP_FAILS], next_step=WHY,
)
APP_NOT_RESPONDING = Code(
    "app-not-responding", "errors", STOPPED, _ERRORS,
    "unless clients disconnected early, the application may be hung, or a firewall may block its port: check its log "
    "and the firewall, or restart it; to watch its calls: lictor tap {service!q}",
    _ELSEWHERE | _BLACKHOLED | {Case.ABORTED: "the application closes or resets the connections: " + _CHECK_ABORTS},
    _APP_FAILS,
)
APP_ERRORS = Code(
    "app-errors", "errors", STOPPED, _ERRORS, _WATCH_5XX,
    _ELSEWHERE | {
        Case.OTHER: _WATCH_CALLS,
        Case.PROTOCOL: "check the application's log, and that it speaks the protocol that {kind} {name} declares: "
        + READ_ENTRY,
        Case.EXTERNAL: EXTERNAL_TLS,
    },
    _APP_FAILS,
)
FAULT_INJECTED = Code(
    "fault-injected", "errors", WARNING, _ERRORS, _STOP_TEST, _ELSEWHERE, is_deliberate=True, removes_entry=True
)
_FAILING_CALLS = [APP_NOT_LISTENING, EXTERNAL_CALLS_FAIL, APP_NOT_RESPONDING, APP_ERRORS]
INSTANCE_EJECTED = Code(
    "instance-ejected", "left-out", WARNING,
    "{instance} {reason}: it is temporarily ejected by {callers}, and calls go to the other instances",
    _WATCH_5XX,
    _ELSEWHERE | {
        Case.OTHER: _WATCH_CALLS,
        Case.PATH: _CHECK_PATH,
        Case.REMOTE_PATH: _CHECK_PATH + "; also check any mesh gateways",
    },
    explained_by=[(SERVICE, [*UNAVAILABLE, WRONG_ADDRESS, APP_HUNG, *_FAILING_CALLS, CONNECTIONS_RETRIED])],
)
INSTANCE_SILENT = Code(
    "instance-unresponsive", "left-out", WARNING, INSTANCE_EJECTED.text, cases=INSTANCE_EJECTED.cases,
    explained_by=[(SERVICE, UNAVAILABLE)],
)
REQUEST_TESTS = Code(
    "request-tests-active", "tested", WARNING, "{service}: {description}", _STOP_TEST, removes_entry=True
)
MIRROR_UNREACHABLE = Code(
    "mirror-unreachable", "tested", WARNING, "{service}: {description}", next_step="lictor why {service!q} {mirror!q}"
)
_ALLOW_EGRESS = {
    Case.MESH_ONLY: "to allow them, define an external service for each destination; see "
    "docs/tasks/egress.md#allow-only-known-hosts",
    Case.LOCAL_HOST: "if the app has its own network namespace, list the port in the sidecar's -pass flag "
    "(the agent's port only if ACLs are enabled, or the app can rewrite its own intentions); with "
    "redirect-traffic, call a service's virtual address instead of the sidecar's or the agent's port",
    Case.UNREADABLE: "to allow them, add an intention, and add this to the policy of the token of {source}: {rules}",
    Case.UNKNOWN_ADDRESS: "start the service's sidecar, or grant the token of {source} service:read on it",
    Case.NO_UPSTREAM: "check that the agent of {source} is running and can reach a server",
}
MESH_NAME_UNKNOWN = Code(
    "mesh-name-unknown", "dns", STOPPED, "{source} keeps looking up {target}, which does not resolve",
    "{suggestion}correct the name in the app's configuration, or register the service",
    {Case.REGISTERED: "check the tag, that {name} has a healthy instance, and that the token of {source} "
     "may read it"},
    explained_by=[(WHOLE_SERVICE, UNAVAILABLE)],
)
NAME_UNKNOWN = Code(
    "name-unknown", "dns", WARNING, "{source} keeps looking up {target}, which the host's DNS servers do not know",
    "correct the name in the app's configuration; a mesh service is NAME.service.consul",
)
LOOKUP_FAILED = Code(
    "lookup-failed", "dns", STOPPED, "{source} cannot resolve {target}: {error}",
    "check the agent for a name in the mesh, and the servers in the host's /etc/resolv.conf for any other",
    {Case.KUBERNETES: "check that the Service exists and, if it is headless, has a ready pod; then cluster DNS"},
)
DNS_TOKEN_MISSING = Code(
    "dns-token-missing", "dns", REFUSED,
    "DNS lookups of {targets} on {node} get NXDOMAIN, because ACLs are enabled and its agent has no DNS token",
    "give that agent a DNS token with service:read and node:read; see docs/tasks/acl.md",
)
DNS_LOOKUP_DENIED = Code(
    "dns-lookup-denied", "dns", WARNING,
    "DNS lookups of {targets} on {node} get NXDOMAIN, because its agent's DNS token may not read them",
    "to allow them, add this to the token's policy: {rules}",
)
EGRESS_FAILED = Code(
    "egress-failed", "egress", STOPPED, "connections from {source} to {target}, outside the mesh, fail: {error}",
    "check that the destination is up, its address in the app's configuration, and the firewalls in between",
)
PORT_UNDECLARED = Code(
    "port-undeclared", "port", REFUSED,
    "connections from {dialers} to {service} are refused at port numbers that it does not declare: {numbers}",
    "add them to the Ports of its registration, or correct the callers; see "
    "docs/tasks/services.md#serve-several-ports",
    {
        Case.ADDRESS: "add them to the Ports of its registration, unless another program should accept "
        "connections at {targets}; see docs/tasks/services.md#serve-several-ports"
    },
)
PORT_OUTSIDE_MESH = Code(
    "port-outside-mesh", "port", WARNING,
    "connections from {dialers} to {targets} have no mTLS or intentions: an instance of {service} has the address, "
    "but does not declare the port",
    "if {service} listens there, add the port to the Ports of its registration, and reload the rules if it uses "
    "redirect-traffic; if another program does, register that as a service",
)
DEFAULT_PORTS_DIFFER = Code(
    "default-ports-differ", "port", WARNING,
    "calls to {service} that name no port reach different ports, because the default is {defaults}",
    "register all of its instances with the same default port, which is the first in -ports",
)
PORT_NAME_UNKNOWN = Code(
    "port-name-unknown", "port", WARNING,
    "{problem}", "{suggestion}correct the name, or add the port to the Ports of the service's registration",
)
PORTS_MERGED = Code(
    "ports-merged", "port", WARNING,
    "{service} has one port, which gets the connections from {dialers} to all of these numbers: {numbers}",
    "if it listens on several, declare them as the Ports of its registration; see "
    "docs/tasks/services.md#serve-several-ports",
)
UDP_DROPPED = Code(
    "udp-dropped", "egress", WARNING, "UDP datagrams from {source} to {target} are dropped in its private network",
    "the mesh carries no UDP: send them to a relay on the host's loopback, and list its port in the sidecar's -pass "
    "flag, as PORT/udp",
    {Case.LOCAL: "to let them reach that port of the host, restart the sidecar of {source} with {flag}"},
)
EGRESS_BLOCKED = Code(
    "egress-blocked", "egress", REFUSED,
    "connections from {source} to {destinations} were blocked: {reason}",
    _ALLOW_EGRESS[Case.MESH_ONLY], _ALLOW_EGRESS,
)

_BY_OBJECT = (OBJECT, [*BROKEN_GATEWAY, *UNAVAILABLE])
_STREAK = [*_BY_OUTAGE, _BY_OBJECT, (ALL_CALLS, [*_REJECTIONS, TIMEOUT]), (ALL_CALLS, [])]
_CHANGE = [_BY_OBJECT, (OBJECT, [])]
HEADER_LIMIT = Code(
    "header-limit", "limited", STOPPED,
    "{calls} exceed the listener's MaxRequestHeadersKB in {kind} {name}" + _EVIDENCE,
    "raise the limit, or send smaller headers: " + READ_ENTRY, explained_by=_CHANGE,
)
PROTOCOL_CHANGED = Code(
    "protocol-changed", "protocol", STOPPED,
    "{calls} fail since the protocol of {changed} changed" + _EVIDENCE,
    "restore the previous Protocol in {kind} {name}, or update the clients to use the new one; " + IF_INTENDED
    + ". To review it: " + READ_ENTRY,
    {Case.DELETED: "restore the previous Protocol in service-defaults {changed}, or update the clients to "
     "use the new one; " + IF_INTENDED},
    _CHANGE,
)
ENTRY_CHANGED = Code(
    "entry-changed", "", STOPPED,
    "{calls} fail since {kind} {name} {change}" + _EVIDENCE,
    f"{IF_INTENDED}. To review it: {READ_ENTRY}", {Case.DELETED: "write the {kind} again; " + IF_INTENDED}, _CHANGE,
)
UNEXPECTED_TLS = Code(
    "unexpected-tls", "protocol", STOPPED,
    "{calls} start a TLS handshake (HTTPS) where plain HTTP is expected" + _EVIDENCE,
    "make {source} call {service} with http:// instead of https://: the sidecars already encrypt the calls",
    explained_by=[(CALLS, [])],
)
NOT_HTTP = Code(
    "not-http", "protocol", STOPPED,
    "{calls} are not valid HTTP{declared}" + _EVIDENCE,
    'if {service} does not speak HTTP, set Protocol = "tcp" in a service-defaults entry for it',
    {Case.AMBIGUOUS_PATH: ALLOW_CASES[Case.AMBIGUOUS_PATH]},
    explained_by=[*_BY_OUTAGE, (CALLS, [UNEXPECTED_TLS, PROTOCOL_CHANGED]), (CALLS, [])],
)
NOT_FORWARDABLE = Code(
    "requests-not-forwardable", "protocol", STOPPED,
    "{calls} are rejected, although such requests succeeded before" + _EVIDENCE,
    "review the route's service and filters, and the protocol of {service}",
    explained_by=[*_STREAK, (CALLS, [PROTOCOL_CHANGED, NOT_HTTP])],
)
HANDSHAKES_FAIL = Code(
    "handshakes-failing", "protocol", STOPPED, "{calls} fail" + _EVIDENCE, _CHECK_LISTENER,
    {
        Case.PROXY_PROTOCOL: "enable the PROXY protocol at the load balancer, or review the listener's ProxyProtocol "
        "and TrustedProxies",
        Case.UNKNOWN_SNI: "check that clients send an SNI that matches the Hostname of a listener on this port",
        Case.TOO_MANY_CONNECTIONS: _OVERLOADED,
        Case.TOO_MANY_HANDSHAKES: _OVERLOADED,
    },
    [*_BY_OUTAGE, _BY_OBJECT, (OBJECT, [])],
)
_BY_DENIAL = (CALLS, [*_DENIALS, JWT_REJECTED, INTENTION_MISSING, INTENTION_DENIES])
_PROXY_REJECTS = "{calls} are rejected by a proxy, although such requests succeeded before" + _EVIDENCE
INTENTION_REJECTS = Code(
    "intention-rejects-requests", "denied", STOPPED, _PROXY_REJECTS,
    "to allow these calls, review the permissions of the intention that applies: lictor intentions match {service!q}",
    explained_by=[_BY_DENIAL, *_STREAK],
)
JWT_REJECTS = Code(
    "jwt-rejects-requests", "token", STOPPED, _PROXY_REJECTS,
    "send a valid JWT, or review the JWT requirements of the route and the intentions: lictor intentions match "
    "{service!q}",
    explained_by=[_BY_DENIAL, *_STREAK],
)
FILTER_REJECTS = Code(
    "filter-rejects-requests", "", STOPPED, _PROXY_REJECTS, "review the filters of the listener and the route",
    explained_by=[_BY_DENIAL, *_STREAK], next_step="`lictor why URL` lists them",
)
APP_REJECTS = Code(
    "app-rejects-requests", "errors", STOPPED,
    "{calls} are rejected by {origin}{before}" + _EVIDENCE,
    "check the log of {service}",
    {Case.BAD_REQUEST: "check the log of {service}; a port that expects TLS responds to plain HTTP with 400"},
    [
        *_STREAK, (ALL_CALLS, [ENTRY_CHANGED, PROTOCOL_CHANGED, NOT_HTTP, INTENTION_REJECTS, JWT_REJECTS]),
        (ALL_CALLS, [AUTHZ_UNAVAILABLE, AUTHZ_DENIES]),
    ],
)
_UNANSWERED = [
    *_STREAK, (SERVICE, [APP_HUNG, *_FAILING_CALLS]), (CALLS, [CIRCUIT_BREAKER]), (UPSTREAM, None), (CALLS, []),
]
NO_RESPONSE = Code(
    "no-response", "errors", STOPPED,
    "{calls} get no response" + _EVIDENCE,
    "{service} or its sidecar may be hung or stopped, or a firewall may block a port: check their logs and the "
    "firewall, or restart them",
    _BLACKHOLED, explained_by=_UNANSWERED, is_vague=True,
)
NO_REMOTE_RESPONSE = Code(
    "no-remote-response", "errors", STOPPED, NO_RESPONSE.text, _ELSEWHERE[Case.REMOTE],
    explained_by=_UNANSWERED, next_step="to test the path between the clusters: " + WHY, is_vague=True,
)
CALLS_ABORTED = Code(
    "calls-aborted", "errors", STOPPED, "{calls} are aborted, although earlier ones succeeded" + _EVIDENCE,
    _CHECK_ABORTS,
    explained_by=[*_UNANSWERED, _BY_DENIAL],
)
_NAMED_STREAKS = [
    AUTH_UNAVAILABLE, HEADER_LIMIT, PROTOCOL_CHANGED, ENTRY_CHANGED, UNEXPECTED_TLS, NOT_HTTP, NOT_FORWARDABLE,
    HANDSHAKES_FAIL, INTENTION_REJECTS, JWT_REJECTS, FILTER_REJECTS, AUTHZ_UNAVAILABLE, AUTHZ_DENIES,
]
CALLS_FAIL = Code(
    "calls-failing", "failures", STOPPED, "{calls} fail" + _EVIDENCE, cases=_STATED,
    explained_by=[*_NO_INSTANCE, *_STREAK, (ALL_CALLS, _NAMED_STREAKS), (CALLS, [])], next_step=WHY, is_vague=True,
)
CALLS_MAY_FAIL = Code(
    "calls-may-be-failing", "errors", WARNING, "{calls} {outcome}" + _EVIDENCE,
    "unless the clients expect that, check the log of {service}",
    explained_by=[*_UNANSWERED, (CALLS, [NO_RESPONSE, NO_REMOTE_RESPONSE, CALLS_ABORTED, CALLS_FAIL, STREAM_CUT])],
)
NO_REQUEST_SENT = Code(
    "no-request-sent", "protocol", WARNING,
    "{source} connects to {service} but has sent no request, so its calls hang if it waits for the server to speak "
    "first, as in the protocols of MySQL and SMTP: the sidecar expects HTTP{declared}",
    'if {service} does not speak HTTP, set Protocol = "tcp" in a service-defaults entry for it. Port probes and idle '
    "connection pools look the same, and are harmless",
)
UNROUTED_CALLS_FAIL = Code(
    "unrouted-calls-failing", "failures", STOPPED, CALLS_FAIL.text, "check the log of {service}",
    explained_by=[*_STREAK, (OBJECT, _NAMED_STREAKS)], is_vague=True,
)
ROUTE_ERRORS = Code(
    "route-errors", "errors", STOPPED,
    "{share} of the requests to http-route {route} at listener {listener} of the gateway {service} are failing",
    "watch the failing requests: lictor tap {service!q} -status 5xx",
    explained_by=[
        *_BY_OUTAGE, _BY_OBJECT,
        (SERVICE, [*_FAILING_CALLS, *_REJECTIONS, *_NAMED_STREAKS, *_DENIALS, TIMEOUT]),
        (SERVICE, [CALLS_FAIL, UNROUTED_CALLS_FAIL]),
    ],
    is_vague=True,
)
CLIENT_ERRORS = Code("client-errors", "errors", NOTE, "{calls} {outcome}, which may be harmless" + _EVIDENCE)
