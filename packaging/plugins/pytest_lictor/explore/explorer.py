"""Joins the search, the relay and the reports for one mesh."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from pytest_lictor.explore import summary
from pytest_lictor.explore.calls import Edge, Faults, Kind, format_faults, parse_faults
from pytest_lictor.explore.page import page
from pytest_lictor.explore.relay import Relay
from pytest_lictor.explore.runs import Run, replay_runs, search_runs
from pytest_lictor.explore.search import Search
from pytest_lictor.faults import Fault
from pytest_lictor.faults import Faults as MeshFaults
from pytest_lictor.members import Service
from pytest_lictor.program import MeshError


def _faults_of(text: str) -> Faults:
    try:
        return parse_faults(text)
    except ValueError as error:
        raise MeshError(str(error)) from None


class Explorer:
    """Create it before the apps start. ``services`` is the mesh's dictionary."""

    def __init__(self, directory: Path, services: Mapping[str, Service]) -> None:
        self.relay = Relay()
        self.summaries: list[str] = []
        """One for each search that pytest has not reported yet."""
        self._directory = directory
        self._services = services
        self._searches = 0
        (directory / "relay.port").write_text(str(self.relay.port))  # ``lictor cluster`` looks for it

    def inject(self, text: str, mesh_faults: MeshFaults) -> Fault:
        """Plan faults for calls that count from now on. Undoing them raises `MeshError` if one was not injected."""
        faults = _faults_of(text)
        for edge in (fault.call.edge for fault in faults):
            if edge not in self.relay.edges:
                raise MeshError(
                    f"{edge} is not relayed. Choose from: {', '.join(sorted(map(str, self.relay.edges)))}"
                )
        recording = self.relay.start(faults)

        def repair() -> None:
            self.relay.stop(recording)
            if sys.exception() is None and (problem := recording.problem()):
                raise MeshError(problem)

        return mesh_faults.inject(format_faults(faults), lambda: None, repair)

    @staticmethod
    def new_search(depth: int, faults: Sequence[str], budget_s: float, recovery_s: float) -> Search:
        if depth < 1 or budget_s <= 0 or recovery_s < 0 or not faults:
            raise MeshError("explore() needs a depth and a budget above 0, a recovery of 0 or more, and a fault")
        try:
            kinds = [Kind.parse(name) for name in ([faults] if isinstance(faults, str) else faults)]
        except ValueError as error:
            raise MeshError(str(error)) from None
        return Search(depth, kinds, budget_s, recovery_s, time.monotonic)

    def replay(self, text: str) -> Iterator[Run]:
        return replay_runs(_faults_of(text), self.relay)

    def explore(self, search: Search, html: Path | None, show: Callable[[str], None]) -> Iterator[Run]:
        """Yield the runs, and report. Raises AssertionError if some failed."""
        __tracebackhide__ = True
        names = [instance.name for service in self._services.values() for instance in service.instances]
        logs = [file for name in names if (file := self._directory / "logs" / f"{name}.log").exists()]
        yield from search_runs(search, self.relay, logs, show)
        self._searches += 1
        html = html or self._directory / f"exploration-{self._searches}.html"
        unexplored = dict(self._unexplored(search))
        html.parent.mkdir(parents=True, exist_ok=True)
        html.write_text(page(search, unexplored), encoding="utf-8", errors="replace")
        text = summary.summary(search, unexplored)
        self.summaries.append(f"{text}\nReport: {html.absolute().as_uri()}")
        if search.failures:
            raise AssertionError(summary.failures(search)) from search.failures[0].outcome.error
        if not search.has_injected:
            raise MeshError(f"explore() could not inject any fault, so it has tested nothing:\n{text}")

    def _unexplored(self, search: Search) -> Iterator[tuple[Edge, str]]:
        called = summary.dependencies(search)
        for service in self._services.values():
            for edge in (Edge(service.name, upstream) for upstream in service.upstreams):
                if edge not in self.relay.edges:
                    yield edge, "the service has no command, or is transparent"
                elif edge in self.relay.opaque:
                    yield edge, ("some connections: " if edge in called else "") + self.relay.opaque[edge]
                elif edge not in called:
                    yield edge, "no run called it"
