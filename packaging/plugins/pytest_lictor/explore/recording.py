"""Decides which call gets which fault. Pure."""

from collections import Counter

from pytest_lictor.explore.calls import TEST, CallId, Edge, Faults, Injection, RecordedCall, Status, format_faults
from pytest_lictor.explore.effects import Effect, Kind

_CALLS_SHOWN = 30


class Recording:
    """The calls since some moment, and the faults that are planned for them."""

    def __init__(self, faults: Faults) -> None:
        self.calls: list[RecordedCall] = []
        """In the order in which they began."""
        self.hits: dict[Injection, RecordedCall] = {}
        """The first call that each fault has met."""
        self.outages: dict[Edge, Injection] = {fault.call.edge: fault for fault in faults if not fault.call.operation}
        """The upstreams that are down."""
        self._faults = faults
        self._counts: Counter[tuple[Edge, str]] = Counter()

    def add(self, call: RecordedCall) -> None:
        """Record a call that begins, and give it its fault."""
        self.calls.append(call)
        self._counts.update((call.edge, name) for name in call.operation.names)
        fault = self.outages.get(call.edge) or self._fault_of(call)
        if fault is None or call.effect:
            return
        self.hits.setdefault(fault, call)
        call.effect = fault.effect
        if not fault.effect.kind.reaches_upstream:
            call.affect()
        if fault.effect.kind is Kind.DOWN:
            self.outages[call.edge] = fault

    def _fault_of(self, call: RecordedCall) -> Injection | None:
        ids = [CallId(call.edge, name, self._counts[call.edge, name]) for name in call.operation.names]
        return next((fault for fault in self._faults if fault.call in ids and call.allows(fault.effect)), None)

    @property
    def unreached(self) -> list[Injection]:
        """The faults that have not happened."""
        return [fault for fault in self._faults if fault not in self.hits or not self.hits[fault].is_affected]

    @property
    def awaits_call(self) -> bool:
        return len(self.hits) < len(set(self._faults))

    @property
    def awaits_reply(self) -> bool:
        """Whether a reply that is to be lost or cut has not arrived yet."""
        return any(call.status is Status.PENDING for call in list(self.hits.values()))

    def problem(self) -> str:
        """Explain which faults were not injected; empty if all were."""
        if not self.unreached:
            return ""
        counts: Counter[tuple[Edge, str]] = Counter()
        lines = []
        for call in [call for call in self.calls if call.edge.caller != TEST][:_CALLS_SHOWN]:
            name = call.operation.name
            counts[call.edge, name] += 1
            kinds = ", ".join(kind for kind in Kind if call.could_have_had(Effect(kind)))
            lines.append(f"\n  {CallId(call.edge, name, counts[call.edge, name])} ({kinds or call.result})")
        seen = f"The calls, and their possible faults:{''.join(lines)}" if lines else "There was no call."
        return f"no call got the fault {format_faults(self.unreached)}. {seen}"
