"""The sidecars that still make calls after their instances were deregistered.

During its drain time, a sidecar has its stream, and the built-in one reports its calls. After that it rejects
incoming calls, but its app can still call its upstreams, with the last certificate and endpoints. The agent then
knows only that it is running, because it keeps asking for a stream.
"""

from collections.abc import Iterator

import msgspec

from node.agent.streams.connected import ConnectedSidecar
from node.host.process_state.status import DEREGISTERED, PROCESSES_MAX, SIDECAR, Condition, ProcessStatus

GRACE_S = 5.0
"""A deployment may stop the sidecar right after the deregistration, or register the instance again."""
SILENCE_S = 6.0
"""Both proxies retry at least every 3 s, so one that is silent for this long has stopped."""
RECENT_S = 20.0
"""For how long a reported call counts. It is more than the time between two reports."""


def services_to_watch(sidecar: ConnectedSidecar) -> list[str]:
    """Return the services to which a deregistered sidecar must report its calls; none for another sidecar."""
    upstreams = () if sidecar.left_at is None else sidecar.feed.used_upstreams()
    groups = (group for upstream in upstreams for group in (upstream.endpoints, *upstream.targets.values()))
    return sorted({endpoint.service for group in groups for endpoint in group})


def status_while_draining(sidecar: ConnectedSidecar, now: float) -> Iterator[ProcessStatus]:
    """Yield the status of a connected sidecar, if it is such a one. ``now`` is loop time."""
    if sidecar.left_at is None or sidecar.draining:
        return
    if sidecar.owner.is_envoy:  # it does not report its calls
        called_at = now if sidecar.feed.used_upstreams() else 0.0
    else:
        called_at = sidecar.called_at
    if called_at - sidecar.left_at >= GRACE_S and now - called_at < RECENT_S:
        yield _status(sidecar.service, sidecar.instance)


def _status(service: str, instance: str) -> ProcessStatus:
    return ProcessStatus(SIDECAR + instance, service=service, conditions=(Condition(DEREGISTERED, instance),))


class _Sidecar(msgspec.Struct):
    service: str
    instance: str
    since: float
    seen_at: float


class DeregisteredSidecars:
    """Tracks those without a stream that have upstreams. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._sidecars: dict[str, _Sidecar] = {}

    def add(self, sidecar_id: str, service: str, instance: str, now: float) -> None:
        """Record a sidecar that can make calls, and has no registered instance."""
        self._expire(now)
        if len(self._sidecars) < PROCESSES_MAX:
            self._sidecars.setdefault(sidecar_id, _Sidecar(service, instance, now, now))

    def record_attempt(self, sidecar_id: str, now: float) -> None:
        """Record that a sidecar has asked for a stream in vain."""
        if (sidecar := self._sidecars.get(sidecar_id)) is not None:
            sidecar.seen_at = now

    def forget(self, sidecar_id: str) -> None:
        """Forget a sidecar that has a stream again."""
        self._sidecars.pop(sidecar_id, None)

    def statuses(self, now: float) -> Iterator[ProcessStatus]:
        """Yield the sidecars that are still running."""
        self._expire(now)
        for sidecar in self._sidecars.values():
            if sidecar.seen_at - sidecar.since >= GRACE_S:
                yield _status(sidecar.service, sidecar.instance)

    def _expire(self, now: float) -> None:
        self._sidecars = {id: item for id, item in self._sidecars.items() if now - item.seen_at < SILENCE_S}
