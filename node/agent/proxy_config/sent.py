"""The configuration that a proxy's stream has sent so far."""

import time
from collections.abc import Iterable
from itertools import chain
from operator import attrgetter
from typing import Any

from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.request_limits import RequestLimits
from raftstate.model.proxy.request_tests import RequestTests
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.rows.intention import ENFORCE


class SentConfig:
    """The last version of each section that was sent to one sidecar."""

    def __init__(self) -> None:
        self.by_name: dict[str, Any] = {}
        """By field name of `SidecarUpdate`; empty before the first update."""

    @property
    def mode(self) -> str:
        """The intention mode that was sent to the sidecar."""
        return str(self.by_name.get("mode", ENFORCE))

    @property
    def drain_s(self) -> float:
        """The drain time that was sent to the sidecar."""
        me = self.by_name.get("self")
        return float(me.drain_s) if me is not None else 0.0

    @property
    def plaintext_port(self) -> int:
        """The port at which the sidecar was told to accept plaintext; 0 in strict mode."""
        if (me := self.by_name.get("self")) is None:
            return 0
        return int(me.plaintext_port or next((port.plaintext_port for port in me.ports), 0))

    @property
    def external_names(self) -> list[str]:
        """The names of the external services sent to a terminating gateway."""
        return [service.name for service in self.by_name.get("external") or ()]

    @property
    def limits(self) -> tuple[RequestLimits, ...]:
        """The rate limits sent to the sidecar, including those of a gateway's external services."""
        own_limits: tuple[RequestLimits, ...] = self.by_name.get("limits", ())
        return (*own_limits, *_collect_field(self.by_name.get("external"), "limits"))

    @property
    def tests(self) -> tuple[RequestTests, ...]:
        """The faults and mirrors sent to the sidecar, including those of a gateway's external services."""
        own_tests: tuple[RequestTests, ...] = self.by_name.get("tests", ())
        return (*own_tests, *_collect_field(self.by_name.get("external"), "tests"))

    @property
    def active_rule_names(self) -> str:
        """The names of the entries that currently limit, delay, abort or mirror requests; empty if none do."""
        tests = [test.display_name for test in self.tests if time.time() < test.until]
        return " and ".join([*(limit.display_name for limit in self.limits), *tests])

    def listeners(self) -> dict[str, SidecarUpstream]:
        """Return a gateway's listeners as they were last sent, by name."""
        upstreams = self.by_name.get("upstreams", ())
        return {upstream.name: upstream for upstream in upstreams if upstream.listener is not None}

    def upstreams(self) -> tuple[SidecarUpstream, ...]:
        """Return the upstreams as they were last sent."""
        return tuple(self.by_name.get("upstreams", ()))

    def upstream(self, name: str) -> SidecarUpstream | None:
        """Return an upstream as it was last sent."""
        return next((item for item in self.by_name.get("upstreams", ()) if item.name == name), None)

    def describe_tests(self, now: float) -> str:
        """Describe the service's active faults and mirrors. ``now`` is in seconds since the epoch."""
        return "; ".join(filter(None, (test.description(now) for test in self.tests)))


def _collect_field(services: Iterable[ExternalService] | None, field: str) -> Iterable[Any]:
    """Return the items in a field of all external services."""
    return chain.from_iterable(map(attrgetter(field), services or ()))
