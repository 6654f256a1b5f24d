"""The codes for instances and their proxies."""

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import CALLER, NODE, PROXY, SERVICE, WHOLE_SERVICE
from node.observability.diagnosis.catalog.cluster import NODE_DOWN
from node.observability.diagnosis.findings import (
    DEGRADED,
    FAILING,
    NOTE,
    STOPPED,
    UNKNOWN,
    UNVERIFIED,
    WARNING,
    Code,
    Relation,
)
from raftstate.model.values.pods import SIDECAR_CONTAINER

EGRESS_REMEDY = (
    "check the external service, its settings in the terminating-gateway entry, and any -forward-proxy flags; see "
    "docs/tasks/egress.md"
)
_ATTACHES = ". Its sidecar is running and attaches automatically; if not, read its log"
_CHECK_LOG = "check the application's log on {node}, then "
_RESTART = {
    Case.USUAL: "on {node}: {restart}",
    Case.REPORTED: "{fix}",
    Case.UNREGISTERED: "on {node}: lictor connect -name {service!q} -service-id {id!q}, with -upstreams for the "
    "services that it calls, or with -transparent -- COMMAND",
    # A second process would be rejected while this one is connected.
    Case.HUNG: "resume its process, or kill it and then run on {node}: {restart}",
    # A frozen Envoy disconnects, but keeps its ports and shares them with a new one.
    Case.ENVOY: "if its Envoy process is stopped or hung, kill it first (kill -9); then run on {node}: {restart}",
    Case.SHARED: "on {node}: read the log of the shared proxy, and start or restart it if all its sidecars are down",
    Case.PORT_TAKEN: "on {node}: register {id} with another port, or deregister the instance that owns this one",
    Case.START_FAILED: "on {node}: fix that error. The shared proxy retries automatically",
    Case.NO_TOKEN: "on {node}: save a token for {service} as service/{service} in the shared proxy's token "
    "directory. It retries automatically",
}
_REAUTHORIZE = "on {node}: restart it with a valid ACL token, or restore the permissions of the token that it used"
_FREE_DESCRIPTORS = (
    "find the clients that hold its connections, or raise its open file limit (LimitNOFILE in its systemd unit, or "
    "ulimit -Hn) and restart it"
)
_NEEDS_AGENT = Relation(
    "on the same node, if the check could not run",
    NODE.symptom_keys,
    NODE.cause_keys,
    lambda _, symptom: symptom.case in (Case.NO_DESCRIPTORS, Case.PROXY),
)

# fmt: off
OUT_OF_FILES = Code(
    "proxy-out-of-files", "sidecar", STOPPED,
    "{proxy} is out of file descriptors, so new connections hang or fail: its limit is {limit}",
    "on {node}: " + _FREE_DESCRIPTORS,
)
OUT_OF_RESOURCES = Code(
    "proxy-out-of-resources", "sidecar", STOPPED,
    "{proxy} cannot accept or open connections: {error}",
    "on {node}: check the free memory, fs.file-max and fs.epoll.max_user_watches",
)
AGENT_OUT_OF_FILES = Code(
    "agent-out-of-files", "process", DEGRADED,
    "the agent on {node} is out of file descriptors, so its health checks and new connections fail: its limit is "
    "{detail}",
    "on {node}: " + _FREE_DESCRIPTORS,
)
EXHAUSTED = [OUT_OF_FILES, OUT_OF_RESOURCES]
BY_EXHAUSTION = [(SERVICE, EXHAUSTED), (CALLER, EXHAUSTED)]
INSTANCE_AGENT_DOWN = Code(
    "instance-agent-down", "agent", STOPPED,
    "{id} runs on {node}, whose agent is not responding: {output}",
    "start the agent on {node}; if it is running, check its log and that it can reach the servers on port 8300",
    explained_by=[(NODE, NODE_DOWN)],
)
TOKEN_REJECTED = Code(
    "sidecar-token-rejected", "sidecar", STOPPED,
    "the sidecar of {instance} no longer receives configuration: {error}", _REAUTHORIZE,
    {Case.SHARED: "on {node}: replace the token that the shared proxy's log names, or restore its permissions"},
)
GATEWAY_TOKEN_REJECTED = Code(
    "gateway-token-rejected", "sidecar", STOPPED,
    "the gateway {instance} no longer receives configuration: {error}. It {effect}", _REAUTHORIZE, state=UNKNOWN,
)
APP_DETACHED = Code(
    "app-detached", "app", STOPPED,
    "the application {instance} is down: {output}",
    "on {node}: start the container" + _ATTACHES,
    {Case.NETNS: "on {node}: create the network namespace and start the application in it" + _ATTACHES},
)
APP_EXITED = Code(
    "app-exited", "app", STOPPED,
    "the application {instance} is down: it is failing health check {check}. Its sidecar is not running either (a "
    "sidecar that starts the application also exits with it)",
    _CHECK_LOG + "start it again with its sidecar{command}; in a local cluster: lictor cluster start {id!q}",
    {Case.NOMAD: _CHECK_LOG + "restart its allocation: nomad alloc restart"},
)
SIDECAR_DOWN = Code("sidecar-down", "sidecar", STOPPED, "{instance} has no running sidecar: {output}", cases=_RESTART)
GATEWAY_DOWN = Code("gateway-down", "sidecar", STOPPED, "{instance}: {output}", cases=_RESTART)
IDENTITY_REVOKED = Code(
    "identity-revoked", "revoked", STOPPED,
    "the identity of {id} is revoked: {revocation}", "lictor identity restore {flags!q}",
)
APP_HUNG = Code(
    "app-hung", "app", STOPPED, "the application {instance} is not responding: {evidence}", "resume or restart it"
)
IN_MAINTENANCE = Code(
    "in-maintenance", "unhealthy", STOPPED,
    "{instance} is in maintenance mode{reason}",
    "when maintenance is finished, on {node}: lictor maint -disable -service {id!q}",
    {
        Case.NODE: "when maintenance is finished, on {node}: lictor maint -disable",
        Case.REMOTE: "when maintenance is finished, in {place}: lictor maint -disable [-service ID]",
    },
)
CHECK_FAILING = Code(
    "check-failing", "unhealthy", STOPPED,
    "{instance} is failing health check {check}",
    "fix the application or its health check: lictor health {service!q}",
    {
        Case.STARTING: "wait for it to start; if it does not, fix it or its health check: lictor health {service!q}",
        Case.REMOTE: "fix {id} in {place}",
        Case.PROXY: "its proxy has not refreshed this check: read its log on {node}",
        Case.EXTERNAL: "check {id} on its host; to see which agent runs the health check: lictor catalog external",
        Case.NO_DESCRIPTORS: "the application was not tested, because the agent that runs the check is out of file "
        "descriptors: " + _FREE_DESCRIPTORS,
    },
    # A proxy needs a connection to refresh its TTL check.
    explained_by=[(PROXY, EXHAUSTED), (_NEEDS_AGENT, [AGENT_OUT_OF_FILES])],
)
APP_STARTING = Code(
    "app-starting", "warning", WARNING,
    "{instance} gets no calls yet: {output}",
    "wait for it to start; if it has, make it listen there, or correct its sidecar's registration",
)
POD_NOT_READY = Code(
    "pod-not-ready", "unhealthy", STOPPED,
    "{instance} is not ready: {reason}", "in Kubernetes: kubectl describe {kind} -n {namespace!q} {name!q}",
)
POD_SIDECAR_DOWN = Code(
    "pod-sidecar-down", "sidecar", STOPPED,
    "{instance} has no working sidecar: {output}",
    "in Kubernetes: kubectl logs -n {namespace!q} {name!q} -c " + SIDECAR_CONTAINER,
)
SYNC_DOWN = Code(
    "kubernetes-sync-down", "warning", WARNING,
    "catalog sync of the Kubernetes cluster {name} is not running, so the instances on {node} may be stale: "
    "{reason}. Changes to Services wait for it. Rollouts work, except that in a namespace that is not migrated to "
    "Kubernetes identities, ClusterIPs do not reach new pods",
    "in Kubernetes: kubectl describe pods -A -l app.kubernetes.io/name=lictor-sync; if the cluster is gone, remove "
    "it as in docs/tasks/kubernetes.md",
)
SYNC_INCOMPLETE = Code(
    "kubernetes-sync-incomplete", "warning", WARNING,
    "{node}: {output}", "rename or correct it, or exclude it from catalog sync; see "
    "docs/reference/kubernetes.md#catalog-sync",
)
SERVICE_NOT_ROUTED = Code(
    "kubernetes-service-not-routed", "warning", DEGRADED,
    "{node}: {output}", "make that change in Kubernetes; see docs/tasks/kubernetes.md",
)
POD_CANNOT_JOIN = Code(
    "pod-cannot-join", "warning", WARNING, "{node}: {output}",
    "in Kubernetes: run kubectl describe for that pod, and kubectl logs for a container that fails",
)
INJECTOR_DOWN = Code(
    "kubernetes-injector-down", "warning", WARNING,
    "{node}: the sidecar injector is down, so pods that need a sidecar cannot be created: {output}",
    "in Kubernetes: kubectl describe deployment lictor-injector, in the namespace of the Helm release",
)
INJECT = (
    'in Kubernetes: annotate its pod template with consul.hashicorp.com/connect-inject: "true"; see '
    "docs/tasks/kubernetes.md#add-pods-to-the-mesh. To call it without a sidecar, add {service} to a "
    "terminating-gateway entry"
)
POD_WITHOUT_SIDECAR = Code(
    "pod-without-sidecar", "outside", STOPPED, "{instance} has no sidecar, so it is outside the mesh", INJECT
)
POD_DIALED_DIRECTLY = Code(
    "pod-dialed-directly", "warning", WARNING,
    "{source} connects to {targets} without mTLS, which the sidecar of {pods} rejects unless the port is excluded",
    "set TransparentProxy.DialedDirectly in the service-defaults of {service}; see "
    "docs/tasks/transparent-proxy.md#call-an-instance-by-its-address",
)
_ADMIT = (
    'Until then, admit callers without mTLS or intentions: set MutualTLSMode = "permissive" in the service-defaults '
    "of {service}; see docs/tasks/services.md#keep-plaintext-callers-working"
)
CALLER_WITHOUT_SIDECAR = Code(
    "caller-without-sidecar", "warning", WARNING,
    "{service} rejects connections to port {port} from {callers}, which do not use mTLS",
    f"give each caller a sidecar. {_ADMIT}",
    {
        Case.KUBERNETES: "give each caller a sidecar: set up its namespace, label that with "
        f"lictor-injection=enabled, and recreate the pod. {_ADMIT}. To open only this port, as for Prometheus, a "
        "NodePort or a load balancer, list it in the annotation "
        "consul.hashicorp.com/transparent-proxy-exclude-inbound-ports",
    },
)
PODS_CANNOT_START = Code(
    "kubernetes-rollouts-wait", "warning", WARNING,
    "new pods with a sidecar in the Kubernetes cluster {name} wait in Init, because they cannot log in without a "
    "leader. Running pods keep calling the endpoints that they know",
    "restore the servers, and rollouts continue. Until then, do not delete pods or drain nodes",
)
KUBERNETES_UNREACHABLE = Code(
    "kubernetes-unreachable", "warning", WARNING,
    "{node}: {output}", "check the API server, and that the pod of lictor-agent on this node can reach it",
)
UNAVAILABLE = [
    INSTANCE_AGENT_DOWN, TOKEN_REJECTED, GATEWAY_TOKEN_REJECTED, APP_DETACHED, APP_EXITED, SIDECAR_DOWN, GATEWAY_DOWN,
    IN_MAINTENANCE, CHECK_FAILING, POD_NOT_READY, POD_SIDECAR_DOWN,
]
"""The reasons for which the catalog does not offer an instance to callers."""

EXTERNAL_GATEWAY_DOWN = Code(
    "terminating-gateway-down", "outside", STOPPED,
    "{service} is an external service, and its terminating gateway {gateway} is not running",
    "on its host: lictor gateway -kind terminating {gateway!q}",
)
EXTERNAL_WITHOUT_GATEWAY = Code(
    "no-terminating-gateway", "outside", STOPPED,
    "{service} is an external service, and no running terminating gateway serves it",
    "add {service} to a terminating-gateway entry and start that gateway; see docs/tasks/egress.md",
)
EXTERNAL_UNREACHABLE = Code(
    "external-service-unreachable", "outside", DEGRADED,
    "external service {service} (reported by {gateways}): {error}", EGRESS_REMEDY, state=FAILING,
)
EXTERNAL_CERTIFICATE_EXPIRES = Code(
    "external-certificate-expires", "outside", WARNING,
    "external service {service} (reported by {gateways}): its certificate expires on {date}", EGRESS_REMEDY,
)
WRONG_ADDRESS = Code(
    "wrong-address", "sidecar", WARNING, "the proxy of {instance} cannot be reached: {error}",
    "register {id} with an address and a port that are available on {node}; if it has no Address of its own, correct "
    "the node's address and restart the agent",
    why="port",
)
SIDECAR_UNREACHABLE = Code(
    "sidecar-unreachable", "port", STOPPED,
    "calls from {callers} cannot reach the sidecar of {instances}: {error} from {address}{failover}",
    "allow traffic from {caller_node} to {address}, and check that its host is up",
    explained_by=[
        *BY_EXHAUSTION, (PROXY, [WRONG_ADDRESS]), (NODE, NODE_DOWN), (WHOLE_SERVICE, [*UNAVAILABLE, APP_HUNG]),
    ],
)
ENVOY_REJECTED = Code(
    "envoy-rejected-configuration", "", STOPPED,
    "the Envoy of {instance} does not apply part of its configuration: {error}",
    "correct what the error names; Envoy's output and the agent's log on {node} have the details",
)
REDIRECTION_LOOP = Code(
    "redirection-loop", "sidecar", STOPPED,
    "the redirection rules of {instance} send the sidecar's own connections back to it, because they do not exempt "
    "its user",
    "run the sidecar as another user than the app, and outside -app-cgroup; name that user in -proxy-uid, or with "
    "Nomad in the uid of the transparent_proxy block, and replace the allocation",
)
REDIRECTION_MISSING = Code(
    "redirection-missing", "sidecar", STOPPED,
    "the redirection rules of {instance} are missing or use other ports, so its traffic does not pass through its "
    "transparent sidecar",
    "on {node}: sudo lictor connect redirect-traffic -proxy-id {id!q} -app-uid USER; with Nomad, replace the "
    "allocation",
)
REDIRECTION_INCOMPLETE = Code(
    "redirection-incomplete", "sidecar", DEGRADED,
    "the redirection rules of {instance} omit ports of its app, which other hosts can call without mTLS or "
    "intentions: {numbers}",
    "on {node}, with the same flags as before: sudo lictor connect redirect-traffic -proxy-id {id!q} -app-uid USER",
)
REDIRECTION_UNVERIFIED = Code(
    "redirection-unverified", "unknown", UNVERIFIED, "the redirection rules of {instances} have not been checked"
)
PROXIES_DISCONNECTED = Code(
    "proxies-disconnected", "unknown", NOTE,
    "the proxies of {names} are not verified: no process is connected to the agent",
)
REPORTS_PENDING = Code(
    "reports-pending", "unknown", NOTE,
    "the proxies of {names} have just connected, and have not sent their first report yet",
)
FAILURES_NOT_REPORTED = Code(
    "failures-not-reported", "unknown", NOTE,
    "the proxies of {names} do not report all of their failures: they are Envoy",
)
PERMISSIVE = Code(
    "permissive-mtls", "warning", NOTE,
    "{service} has permissive mTLS, so plaintext callers bypass intentions: {addresses}{note}",
)
