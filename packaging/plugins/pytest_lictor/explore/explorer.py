"""Joins the relay and the explorations to one mesh."""

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from pytest_lictor.explore.calls import TEST, Edge, RecordedCall, Selection, Status, format_faults, parse_faults
from pytest_lictor.explore.effects import DEFAULT, Effect, parse_effects
from pytest_lictor.explore.exploration import Exploration, Surroundings
from pytest_lictor.explore.protocols.http1 import operation_of, status_of
from pytest_lictor.explore.recording import Recording
from pytest_lictor.explore.relay import Relay
from pytest_lictor.explore.search import Options, Search
from pytest_lictor.faults import Fault, Faults
from pytest_lictor.members import Service
from pytest_lictor.program import MeshError
from pytest_lictor.verdict import Checks, NotTested

_WHY_DENIED = 17
"""The exit code of ``lictor why`` if intentions deny the calls."""
_LATE_FAULT_WAIT_S = 1.0


@contextmanager
def _as_mesh_error() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise MeshError(str(error)) from None


def _as_list(names: str | Sequence[str]) -> Sequence[str]:
    return [names] if isinstance(names, str) else names


def _advice(edge: Edge) -> str:
    return f'No intention allows {edge}. Add: mesh.allow("{edge.caller}", "{edge.upstream}")'


def _record_response(call: RecordedCall, status: int | None) -> None:
    if status is None:
        call.end(Status.FAILED, "no reply")
    elif status == 403:  # the request has passed no sidecar, so this is the app's own decision
        call.reply(Status.REJECTED, str(status))
    else:
        call.reply(status_of(status), str(status))


class Explorer:
    """Create it before the apps start. ``services`` is the mesh's dictionary."""

    def __init__(self, faults: Faults, services: Mapping[str, Service], checks: Checks) -> None:
        self.relay = Relay()
        self.summaries: list[str] = []
        """One for each search that pytest has not reported yet."""
        self._directory = faults.program.directory
        self._faults = faults
        self._services = services
        self._checks = checks
        self._searches = 0
        faults.observer_of = lambda service: partial(self._observe, service)
        (self._directory / "relay.port").write_text(str(self.relay.port))  # ``lictor cluster`` looks for it

    def _observe(self, service: str, method: str, path: str) -> Callable[[int | None], None]:
        """Record a request of the test to an app. It gets no faults, but shows whether the app works."""
        operation = operation_of(method.encode(), path.encode())._replace(kinds=frozenset())
        call = RecordedCall(Edge(TEST, service), operation)
        self.relay.record(call)
        return partial(_record_response, call)

    def inject(self, text: str) -> Fault:
        """Plan faults for calls that count from now on. It is an error if one has not happened when they end."""
        with _as_mesh_error():
            faults = parse_faults(text)
        self._require([fault.call.edge for fault in faults], self.relay.edges)
        recording = self.relay.start(faults)
        is_checked = False

        def check() -> None:
            nonlocal is_checked
            if is_checked:
                return
            is_checked = True
            repair()
            if problem := recording.problem() or self._denial(recording):
                raise NotTested(problem)

        def repair() -> None:
            if sys.exception() is None and recording.unreached:
                self.relay.wait_for_faults(recording, _LATE_FAULT_WAIT_S)
            self.relay.stop(recording)

        def undo(_: Fault) -> None:
            __tracebackhide__ = True
            injected.undo()
            if sys.exception() is None:
                check()

        injected = self._faults.inject(format_faults(faults), lambda: None, repair)
        self._checks.add(check)
        return Fault(injected.description, undo)

    def _denial(self, recording: Recording) -> str:
        """Explain that a fault has changed nothing, because intentions deny its calls; empty if they do not."""
        answered = {call.edge for call in recording.calls if call.status is Status.SUCCEEDED}
        for edge in dict.fromkeys(fault.call.edge for fault in recording.hits):
            if edge in answered or not self._faults.program.is_open:
                continue
            if self._faults.program.run("why", *edge, check=False).returncode == _WHY_DENIED:
                return f"these calls fail without any fault, so inject() has tested nothing.\n{_advice(edge)}"
        return ""

    @staticmethod
    def _require(edges: Sequence[Edge], known: set[Edge]) -> None:
        for edge in edges:
            if edge not in known:
                raise MeshError(f"{edge} is not relayed. Choose from: {', '.join(sorted(map(str, known)))}")

    def options(
        self,
        depth: int,
        faults: str | Sequence[str] | None,
        budget_s: float,
        recovery_s: float,
        ignore: str | Sequence[str],
        only: str,
    ) -> Options:
        """Validate the arguments of `Mesh.explore`."""
        with _as_mesh_error():
            if faults is None:
                effects = dict.fromkeys(map(Effect.parse, DEFAULT), False)
            else:
                effects = parse_effects(_as_list(faults))
            ignored = [Selection.parse(text) for text in _as_list(ignore)]
            replayed = parse_faults(only) if only else ()
        if depth < 1 or budget_s <= 0 or recovery_s < 0 or not effects:
            raise MeshError("explore() needs a depth and a budget above 0, a recovery of 0 or more, and a fault")
        requests = {Edge(TEST, name) for name in self._services}
        self._require([selection.edge for selection in ignored], self.relay.edges | requests)
        self._require([fault.call.edge for fault in replayed], self.relay.edges)
        return Options(effects, depth, budget_s, recovery_s, ignored, replayed, self._faults.any_in_effect)

    def explore(
        self, options: Options, html: Path | None, show: Callable[[str], None], *, is_strict: bool
    ) -> Exploration:
        services = self._services.values()
        files = (self._directory / "logs" / f"{one.name}.log" for service in services for one in service.instances)
        logs = [file for file in files if file.exists()]
        upstreams = [Edge(service.name, upstream) for service in services for upstream in service.upstreams]
        mesh = Surroundings(self.relay, logs, upstreams, self._diagnose, show, self.summaries.append)
        self._searches += not options.only
        html = html or self._directory / f"exploration-{self._searches}.html"
        exploration = Exploration(Search(options, time.monotonic), mesh, html, is_strict=is_strict)
        self._checks.add(exploration.check)
        return exploration

    def _diagnose(self, edge: Edge) -> str:
        why = self._faults.program.run("why", *edge, check=False)
        if why.returncode == _WHY_DENIED:
            return _advice(edge)
        if why.returncode:
            return f"lictor why {edge.caller} {edge.upstream}:\n{(why.stdout + why.stderr).strip()}"
        return ""
