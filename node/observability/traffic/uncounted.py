"""Finds the callers whose calls are missing from a service's breakdown. Pure."""

from collections.abc import Collection, Iterator, Sequence

from node.backend.protocol.reports import AgentTraffic, SidecarState
from node.observability.traffic.ledger import RECENT_PERIOD_S
from raftstate.model.values.clusters import split_qualified_name
from raftstate.model.wire import Wire

ENVOY = "envoy"
NOT_REPORTING = "not-reporting"
TCP = "tcp"
REMOTE = "remote"
NO_SIDECAR = "no-sidecar"
PLAINTEXT = "plaintext"
_TEXTS = {
    ENVOY: "it runs Envoy",
    NOT_REPORTING: "its proxy is not reporting",
    TCP: "its proxy counts only connections; set Protocol in the destination's service-defaults",
    REMOTE: "it is in another cluster",
    NO_SIDECAR: "it has no sidecar, or its agent is not reporting",
    PLAINTEXT: "it calls in plaintext, without a sidecar",
}


class UncountedCaller(Wire, frozen=True):
    """A caller of which some or all calls are not counted."""

    service: str
    """For a plaintext caller, its address."""
    reason: str
    text: str


def uncounted_callers(
    reports: Sequence[AgentTraffic], service: str, identities: Collection[str], now: float
) -> tuple[UncountedCaller, ...]:
    """Return a service's uncounted callers. ``identities``: those of its pods, if it is a Kubernetes Service."""
    found = sorted(set(_reasons(reports, service, {service, *identities}, now)))
    return tuple(UncountedCaller(caller, reason, _TEXTS[reason]) for caller, reason in found)


def _reasons(reports: Sequence[AgentTraffic], service: str, names: set[str], now: float) -> Iterator[tuple[str, str]]:
    proxies = [proxy for report in reports for proxy in report.sidecars]
    pairs = [pair for report in reports for pair in report.pairs if pair.destination in names and pair.calls_per_s]
    sources = {pair.source for pair in pairs}
    http_sources = {pair.source for pair in pairs if pair.latency}
    for source in sources - {proxy.service for proxy in proxies}:
        yield source, REMOTE if split_qualified_name(source)[1] else NO_SIDECAR
    for proxy in proxies:
        if proxy.uncounted and (proxy.service in sources or _declares(proxy, names)):
            yield proxy.service, proxy.uncounted if proxy.uncounted in _TEXTS else NOT_REPORTING
        if proxy.service in http_sources and service in proxy.tcp_destinations:
            yield proxy.service, TCP
        if proxy.service in names and proxy.plaintext is not None:
            for caller in proxy.plaintext.callers:
                if caller.active or now - caller.last_seen < RECENT_PERIOD_S:
                    yield caller.address, PLAINTEXT


def _declares(proxy: SidecarState, names: Collection[str]) -> bool:
    """Whether a proxy has such an upstream. If Envoy is at both ends, nobody reports the calls."""
    upstreams = proxy.dependencies.upstreams if proxy.dependencies is not None else ()
    return any(item.service in names and not item.on_demand for item in upstreams)
