"""The part of a sidecar's configuration that tests wait for, after they have changed it."""

from raftstate.model.proxy.request_tests import RequestTests
from raftstate.model.rows.intention import Intention
from raftstate.model.wire import Wire

APPLIED_PATH = "/v1/agent/connect/applied"


class AppliedUpstream(Wire, frozen=True):
    """A service in this cluster that a sidecar calls, unless it calls only a subset."""

    service: str
    healthy: tuple[str, ...]
    """The IDs of its healthy instances."""


class AppliedConfig(Wire, frozen=True):
    """What a sidecar has confirmed that it applies."""

    intentions: tuple[Intention, ...]
    tests: tuple[RequestTests, ...]
    upstreams: tuple[AppliedUpstream, ...]
