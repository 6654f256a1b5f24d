"""Why a proxy has not confirmed a change, for people."""

from node.backend.protocol.enforcement_rpcs import EnvoyDoubt, ProxyProblem, Reason

EXPLANATIONS = {
    Reason.UNCONFIRMED: "the agent has not confirmed the change",
    Reason.STALLED: "the proxy has not applied the change, and may be paused",
    Reason.REJECTED: "Envoy has rejected the change",
    Reason.DISCONNECTED: "the proxy is not connected to its agent, but may still be running",
    Reason.SECOND_ENVOY: "a second Envoy for this sidecar gets no updates, and keeps its previous rules",
    Reason.AGENT_FAILED: "the agent has failed, and the proxy still accepts calls with its previous rules",
    Reason.ALLOWS_BY_DEFAULT: "the agent's default_intention_policy is still allow",
    Reason.OLD_LEAF: "the proxy has no certificate of the new root yet",
    Reason.NOT_REPLICATED: "the change has not reached this datacenter",
    Reason.HOST_FAILED: "the host is down or cut off, so the proxy keeps its previous rules until the agent is back",
    Reason.NATIVE: "a native application checks its callers itself",
    Reason.OTHER_PROXY: "the proxy does not report to a Lictor agent what it has applied",
    Reason.LONG_DRAIN: "open connections last for Envoy's drain time, which is not known to be 1 s or less",
    Reason.HOT_RESTART: "a second Envoy is starting, and in a hot restart the first one keeps its open connections",
    Reason.OLD_AGENT: "the agent runs an older release",
    Reason.OLD_SERVER: "a server runs an older release",
    Reason.OLD_PROXY: "a replaced process of an older release is still draining",
    Reason.AUDIT: "audit mode allows the calls that intentions deny",
    Reason.PERMISSIVE: "permissive mode allows all calls in plaintext",
}
_OF_REMOVED = {
    Reason.AGENT_FAILED: "the proxy has left the catalog, and still accepts calls with its previous rules: stop it",
    Reason.OTHER_PROXY: "the proxy has left the catalog, and open calls keep its previous rules until DrainTimeout",
}
_SHORT_DRAIN = "start Envoy with --drain-time-s 1 --config-yaml 'node: {metadata: {lictor.short_drain: true}}'"
_FIRST_BYTE = "a denied instance can read from a TCP application until it sends something"
_ENVOY_DOUBTS: dict[str, str] = {
    EnvoyDoubt.CUSTOM_FILTERS: f"with filters in envoy_public_listener_json, {_FIRST_BYTE}; deny its whole service",
    EnvoyDoubt.OLD_BOOTSTRAP: f"{_FIRST_BYTE}; restart a supported Envoy with a new bootstrap (lictor connect envoy)",
    EnvoyDoubt.HTTP_STREAMS: f"Envoy cannot close an open HTTP stream before its drain time ends; {_SHORT_DRAIN}",
    EnvoyDoubt.CONNECTIONS: f"this Envoy may keep open connections until its drain time ends; {_SHORT_DRAIN}",
    EnvoyDoubt.UPSTREAM_CALLS: f"Envoy may keep its calls to upstreams until its drain time ends; {_SHORT_DRAIN}",
}


def explanation_of(proxy: ProxyProblem) -> str:
    """Return why a proxy has not confirmed."""
    if proxy.reason is Reason.LONG_DRAIN and proxy.detail in _ENVOY_DOUBTS:
        return _ENVOY_DOUBTS[proxy.detail]
    return (proxy.is_removed and _OF_REMOVED.get(proxy.reason)) or EXPLANATIONS[proxy.reason]
