"""Summarizes the configuration that a sidecar was sent. Pure."""

from collections.abc import Iterator

from node.agent.proxy_config.sent import SentConfig
from raftstate.model.proxy.applied_config import AppliedConfig, AppliedUpstream
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream


def summary(sent: SentConfig) -> AppliedConfig:
    """Return its intentions, its faults and the healthy instances of its upstreams."""
    upstreams = (
        AppliedUpstream(service, tuple(item.service_id for item in endpoints if item.healthy))
        for upstream in sent.upstreams()
        for service, endpoints in _whole_services(upstream)
    )
    return AppliedConfig(tuple(sent.by_name.get("intentions", ())), sent.tests, tuple(upstreams))


def _whole_services(upstream: SidecarUpstream) -> Iterator[tuple[str, tuple[Endpoint, ...]]]:
    if upstream.plan is not None:
        for key, target in upstream.plan.targets.items():
            if not (target.subset or target.cluster):
                yield target.service, upstream.targets.get(key, ())
    elif not (upstream.loopback_port or upstream.listener):
        yield upstream.service or upstream.name, upstream.endpoints
