"""How long the calls of an instance that has left may continue, and which are still open."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from raftstate.model.values.durations import parse_duration_s
from raftstate.model.wire import Wire

DEFAULT_DRAIN_S = 300.0
ENVOY_LISTENER_DRAIN_S = 1
"""Envoy's drain time: how long the connections of a replaced listener stay open. A revocation takes this long."""
SHORT_DRAIN_KEY = "lictor.short_drain"
"""True in the metadata of an Envoy whose drain time is no longer than that. xDS has no other way to tell."""
OPEN_CALLS_PATH = "/v1/agent/open-calls"
UNKNOWN_CALLER = ""


def drain_time_s(mesh: Mapping[str, Any] | None) -> float:
    """Return the drain time that a stored ``mesh`` entry selects."""
    timeout = (mesh or {}).get("DrainTimeout")
    if timeout is not None and timeout != "":
        return parse_duration_s(timeout)
    return DEFAULT_DRAIN_S


class OpenCalls(Wire, frozen=True):
    """The inbound calls of one proxy. An idle HTTP connection is not a call."""

    connections: dict[str, int] = {}
    """The TCP connections that are open, by calling service."""
    requests: dict[str, int] = {}
    """The HTTP requests in flight, by calling service."""
    activity: int = 0
    """A counter that grows while calls arrive."""

    @property
    def count(self) -> int:
        """The number of open calls."""
        return sum(self.connections.values()) + sum(self.requests.values())


def merged_open_calls(parts: Iterable[OpenCalls]) -> OpenCalls:
    """Return the sum of several counts."""
    connections = Counter[str]()
    requests = Counter[str]()
    activity = 0
    for part in parts:
        connections += Counter(part.connections)
        requests += Counter(part.requests)
        activity += part.activity
    return OpenCalls(dict(connections), dict(requests), activity)


class InstanceCalls(Wire, frozen=True):
    """One instance in the response of `OPEN_CALLS_PATH`."""

    id: str
    service: str
    accepts_calls: bool
    """False for an instance without a port, which only makes calls."""
    has_proxy: bool
    """Whether its sidecar or gateway process is connected to the agent."""
    calls: OpenCalls | None
    """None if no proxy has counted them."""
    critical_checks: tuple[str, ...]
    """The names of the checks that keep calls away from it."""
