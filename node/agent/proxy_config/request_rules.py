"""The agent's views of ``request-limits`` and ``request-tests`` entries."""

from collections.abc import Mapping
from typing import Any

import msgspec

from node.backend.acl.queries import SEPARATOR
from node.backend.state_reads.live_views import View, ViewSet
from raftstate.entries.kinds.request_limits import REQUEST_LIMITS, LimitsEntry, limits_of
from raftstate.entries.kinds.request_tests import REQUEST_TESTS, TestsEntry, tests_of
from raftstate.entries.rate_limits import rate_limits
from raftstate.model.proxy.request_limits import RequestLimits
from raftstate.model.proxy.request_tests import RequestTests
from raftstate.model.values.keyed_changes import changed_items


class RequestRules:
    """Watches both entry kinds. There are few such entries, so all sidecars of an agent share one view per kind."""

    def __init__(self, view_set: ViewSet) -> None:
        self._limits = view_set.acquire("config.list", {"kind": REQUEST_LIMITS.name})
        self._tests = view_set.acquire("config.list", {"kind": REQUEST_TESTS.name})
        self._last_rows: tuple[dict[str, Any], dict[str, Any]] = {}, {}

    @property
    def is_loaded(self) -> bool:
        """Whether both views have been received."""
        return self._limits.is_loaded and self._tests.is_loaded

    def changed_services(self) -> list[str]:
        """Return the services whose entries have changed since the last call."""
        before = self._last_rows
        self._last_rows = (self._limits.rows, self._tests.rows)
        keys = (key for old, new in zip(before, self._last_rows, strict=True) for key in changed_items(old, new))
        return [key.partition(SEPARATOR)[2] for key in keys]

    def limits(self, service: str, defaults: Mapping[str, Any] | None) -> tuple[RequestLimits, ...]:
        """Return a service's rate limits. ``defaults`` is its ``service-defaults`` entry."""
        shared = [
            limits_of(service, msgspec.convert(item, LimitsEntry)) for item in _entries_for(self._limits, service)
        ]
        return (*rate_limits(defaults), *(item for item in shared if item.limits))

    def tests(self, service: str) -> tuple[RequestTests, ...]:
        """Return the faults and mirrors for a service's requests."""
        return tuple(
            tests_of(service, msgspec.convert(item, TestsEntry)) for item in _entries_for(self._tests, service)
        )

    def mirror_targets(self, service: str, now: float) -> list[str]:
        """Return the services that a service's requests are mirrored to. ``now`` is in seconds since the epoch."""
        tests = [test for test in self.tests(service) if now < test.until] if self._tests.is_loaded else []
        return sorted({mirror.service for test in tests for mirror in test.mirrors})

    def services_with_tests(self) -> list[str]:
        """Return the services that have a ``request-tests`` entry."""
        return [key.partition(SEPARATOR)[2] for key in self._tests.rows]


def _entries_for(entries: View, service: str) -> list[dict[str, Any]]:
    entry = entries.rows.get(f"{entries.params['kind']}{SEPARATOR}{service}")
    return [entry] if isinstance(entry, dict) else []
