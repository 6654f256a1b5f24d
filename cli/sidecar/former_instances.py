"""Tracks the instances that an upstream no longer routes to. No I/O.

Calls in flight continue when routing changes. The agent reports when their instances are deregistered, so they
must be sent to it again after it restarts.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

from raftstate.model.keyed_changes import changed_items
from raftstate.model.sidecar import FORMER_ENDPOINTS_MAX, Endpoint, Instances, SidecarUpstream, by_key, key_of
from raftstate.model.sidecar_changes import difference


class FormerInstances:
    """Former instances of all upstreams. Beyond the limit the oldest are forgotten first."""

    def __init__(self) -> None:
        self._service: dict[str, str] = {}
        self._now: dict[str, SidecarUpstream] = {}
        self._left: dict[str, Instances] = {}

    def follow(self, upstreams: Iterable[SidecarUpstream]) -> None:
        """Record the current upstreams."""
        before, self._now = self._now, {upstream.name: upstream for upstream in upstreams}
        for name, now in self._now.items():
            if self._service.get(name) != now.service:  # the sidecar has closed all calls to the previous service
                self._service[name] = now.service
                self._left[name] = {}
            elif (last := before.get(name)) is not now:
                left = self._left[name] | (by_key(_removed(last, now)) if last is not None else {})
                ended = by_key(now.deregistered)
                left = {key: item for key, item in left.items() if key not in ended}
                if left:  # usually empty, which avoids scanning thousands of current endpoints
                    led_to = by_key(chain(now.endpoints, *now.targets.values()))
                    left = {key: item for key, item in left.items() if key not in led_to}
                while len(left) > FORMER_ENDPOINTS_MAX:
                    del left[next(iter(left))]
                self._left[name] = left

    def by_upstream(self) -> dict[str, tuple[Endpoint, ...]]:
        """Return the former instances that a restarted agent must know, by upstream."""
        return {name: tuple(left.values()) for name, left in self._left.items() if left and name in self._now}


def _removed(before: SidecarUpstream, after: SidecarUpstream) -> Iterator[Endpoint]:
    """Yield the instances that were removed from any instance list between ``before`` and ``after``."""
    lists = [(before.endpoints, after.endpoints)]
    changed = changed_items(before.targets, after.targets)
    lists += [(before.targets[id], item or ()) for id, item in changed.items() if id in before.targets]
    for old, new in lists:
        for at, drop, put in difference(old, new):
            stay = by_key(put)
            yield from (item for item in old[at : at + drop] if key_of(item) not in stay)
