"""Tracks the instances that an upstream no longer routes to. No I/O.

Calls in flight to such an instance continue after a routing change, until the agent reports that the instance was
deregistered. A restarted agent does not know these instances, so the sidecar sends it the list.
"""

from collections.abc import Iterable, Iterator
from itertools import chain

from raftstate.model.proxy.sidecar import FORMER_ENDPOINTS_MAX, Endpoint, Instances, SidecarUpstream, by_key, key_of
from raftstate.model.proxy.sidecar_changes import difference
from raftstate.model.values.keyed_changes import changed_items


class FormerInstances:
    """The former instances of all upstreams. When an upstream exceeds the limit, its oldest ones are dropped."""

    def __init__(self) -> None:
        self._service: dict[str, str] = {}
        self._current: dict[str, SidecarUpstream] = {}
        self._former: dict[str, Instances] = {}

    def update(self, upstreams: Iterable[SidecarUpstream]) -> None:
        """Record the current upstreams."""
        previous_upstreams, self._current = self._current, {upstream.name: upstream for upstream in upstreams}
        for name, current in self._current.items():
            if self._service.get(name) != current.service:  # the sidecar has closed all calls to the previous service
                self._service[name] = current.service
                self._former[name] = {}
            elif (last := previous_upstreams.get(name)) is not current:
                former = self._former[name] | (by_key(_removed(last, current)) if last is not None else {})
                deregistered = by_key(current.deregistered)
                former = {key: item for key, item in former.items() if key not in deregistered}
                if former:  # usually empty, which avoids scanning thousands of current endpoints
                    in_use = by_key(chain(current.endpoints, *current.targets.values()))
                    former = {key: item for key, item in former.items() if key not in in_use}
                while len(former) > FORMER_ENDPOINTS_MAX:
                    del former[next(iter(former))]
                self._former[name] = former

    def by_upstream(self) -> dict[str, tuple[Endpoint, ...]]:
        """Return the former instances that a restarted agent must know, by upstream."""
        return {
            name: tuple(former.values()) for name, former in self._former.items() if former and name in self._current
        }


def _removed(before: SidecarUpstream, after: SidecarUpstream) -> Iterator[Endpoint]:
    """Yield the instances that were removed from any instance list between ``before`` and ``after``."""
    lists = [(before.endpoints, after.endpoints)]
    changed = changed_items(before.targets, after.targets)
    lists += [(before.targets[id], item or ()) for id, item in changed.items() if id in before.targets]
    for old, new in lists:
        for start, count, inserted in difference(old, new):
            retained = by_key(inserted)
            yield from (item for item in old[start : start + count] if key_of(item) not in retained)
