"""Streams finished connections and requests to ``lictor tap``. It is installed only while that command runs."""

import time
from collections.abc import Callable, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from proxy.telemetry.access_log import Entry, IngressInfo, LineClock
from raftstate.model.proxy.traffic import Tap, TappedCall, matches
from raftstate.model.values.grpc import GRPC_STATUSES
from raftstate.model.values.listener_name import is_listener

CALLS_PER_S = 200
"""Maximum calls per second that one process reports; nobody can read more."""
_GRPC_NAMES = {b"%d" % code: name for code, name in enumerate(GRPC_STATUSES)}

OnCall = Callable[[TappedCall], None]


class CallTap:
    """Reports calls that match any of ``taps`` through ``on_call``. ``own_name``: the proxy's service or gateway."""

    def __init__(self, taps: Sequence[Tap], on_call: OnCall, own_name: str = "") -> None:
        self._taps, self._on_call, self._own_name = taps, on_call, own_name
        self._clock = LineClock()
        self._second = self._reported = self._missed = 0

    def observe(self, entry: Entry) -> None:
        """Report a finished call if it matches."""
        now_ns = time.time_ns()
        call = TappedCall(
            time=self._clock.text(now_ns),
            source=entry.source,
            source_instance=entry.source_instance,
            destination=entry.destination,
            instance=entry.instance,
            protocol=entry.protocol,
            method=entry.method,
            path=entry.path,
            status=entry.code,
            outcome=entry.origin,
            duration_ms=round(entry.seconds * 1000, 3),
            grpc_status=_GRPC_NAMES.get(entry.grpc_status, "UNKNOWN") if entry.grpc_status else UNSET,
        )
        for view in self._views(call, entry.ingress):
            if any(matches(tap, view) for tap in self._taps):
                self._report(view, now_ns // 1_000_000_000)

    def _views(self, call: TappedCall, ingress: IngressInfo | None) -> tuple[TappedCall, ...]:
        """Return the records to match against taps: one for the call's destination, one for its gateway, or both."""
        if ingress is not None:  # the destination's own sidecar reports the call too
            destination = "" if is_listener(call.destination) else call.destination
            client = {"source": ingress.client, "source_instance": "", "host": ingress.host}
            return (replace(call, gateway=call.source, destination=destination, **client),)
        if self._own_name and call.destination != self._own_name:  # a terminating gateway
            return call, replace(call, gateway=self._own_name)
        return (call,)

    def _report(self, call: TappedCall, second: int) -> None:
        if second != self._second:
            self._second, self._reported = second, 0
        if self._reported >= CALLS_PER_S:
            self._missed += 1
            return
        self._reported += 1
        missed, self._missed = self._missed, 0
        self._on_call(replace(call, missed=missed) if missed else call)
