"""Injects faults, and undoes them in any order."""

import sys
from collections.abc import Callable, Sequence
from typing import Self, override

from pytest_lictor.endpoint import Observer, unobserved
from pytest_lictor.program import MeshError, Program
from pytest_lictor.report import Snapshot, take_snapshot
from pytest_lictor.timeline import Timeline


class Fault:
    """A fault that is in effect. It ends with `undo`, with its ``with`` block, or with the test."""

    def __init__(self, description: str, undo: Callable[[Fault], None]) -> None:
        self.description = description
        self._undo = undo

    @override
    def __repr__(self) -> str:
        return f"<Fault: {self.description}>"

    def undo(self) -> None:
        """End the fault, and wait until the mesh has recovered from it. Idempotent."""
        self._undo(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.undo()


class Faults:
    """The faults of one mesh."""

    def __init__(self, program: Program, timeline: Timeline) -> None:
        self.program = program
        self.timeline = timeline
        self.isolated_nodes: list[str] = []
        self._isolates_hosts = False
        self.injected = 0
        """How many there have been."""
        self.observer_of: Callable[[str], Observer] = lambda service: unobserved
        """Returns who is told of the test's own requests to a service."""
        self._repairs: dict[Fault, Callable[[], None]] = {}
        self._flags: dict[tuple[str, str], list[Sequence[str]]] = {}
        """The faults of each pair of services. The last one is in effect."""
        self._slowness: dict[str, list[dict[str, str]]] = {}
        """The flags of each server's slow faults. The last value of a flag is in effect."""
        self._evidence: tuple[BaseException, Snapshot] | None = None
        """An exception during which faults were undone, and the mesh before that."""

    @property
    def any_in_effect(self) -> bool:
        return bool(self._repairs)

    def snapshot(self, failure: BaseException | None) -> Snapshot:
        """Return the mesh as it was at ``failure`` (by default, the last one) if that undid a fault, or as it is."""
        if self._evidence and (failure is None or _led_to(self._evidence[0], failure)):
            return self._evidence[1]
        return take_snapshot(self.program, self.isolated_nodes)

    def _keep_evidence(self) -> None:
        """Take a snapshot if faults are about to be undone because of an exception."""
        failure = sys.exception()
        if failure is None or isinstance(failure, KeyboardInterrupt | SystemExit | GeneratorExit):
            self._evidence = None
        elif self._repairs:
            self._evidence = (failure, self.snapshot(failure))

    def cluster(self, *arguments: str) -> list[str]:
        """Run ``lictor cluster``. Add its notes and warnings to the timeline, and return them."""
        __tracebackhide__ = True
        lines = self.program.run("cluster", *arguments).stderr.splitlines()
        for line in lines:
            self.timeline.add(f"  {line}")
        return lines

    def inject(self, description: str, apply: Callable[[], object], repair: Callable[[], None]) -> Fault:
        """Apply a fault, and remember how to repair it."""
        __tracebackhide__ = True
        self._evidence = None
        self.timeline.add(description)
        apply()
        self.injected += 1
        fault = Fault(description, self._undo)
        self._repairs[fault] = repair
        return fault

    def _undo(self, fault: Fault) -> None:
        if repair := self._repairs.get(fault):
            self._keep_evidence()
            self.timeline.add(f"undo {fault.description}")
            repair()
            del self._repairs[fault]

    def signal(self, verb: str, names: Sequence[str], *, host: bool = False) -> Fault:
        """Kill, stop or pause processes, or whole hosts. Reviving a node also revives what has failed with it."""
        flags = ["-host"] if host else []
        description = f"{verb} {'host ' if host else ''}{', '.join(names)}"
        return self.inject(description, lambda: self.cluster(verb, *flags, *names), lambda: self.revive(names))

    def revive(self, names: Sequence[str] | None = None) -> None:
        """Resume or start these processes, or all, and wait until they get calls."""
        rows = [row for row in self.program.status() if names is None or row["name"] in names]
        if paused := [row["name"] for row in rows if row["state"] == "paused"]:
            self.cluster("resume", *(paused if names else ()))
        if dead := [row["name"] for row in rows if row["state"] == "dead"]:
            self.cluster("start", *dead)
        self.cluster("wait")

    def partition_nodes(self, names: Sequence[str], *, host: bool = False) -> Fault:
        """Move nodes, or whole hosts, to the other side of the partition."""
        if self.isolated_nodes and host != self._isolates_hosts:
            others = ", ".join(self.isolated_nodes)
            raise MeshError(f"{others} was partitioned with host={self._isolates_hosts}. Use the same, or undo that")

        def apply() -> None:
            self._isolates_hosts = host
            self._isolate([*self.isolated_nodes, *names])

        def repair() -> None:
            self._isolate([name for name in self.isolated_nodes if name not in names])
            self.cluster("wait")

        return self.inject(f"partition {'host ' if host else ''}{', '.join(names)}", apply, repair)

    def _isolate(self, names: list[str]) -> None:
        if names:
            self.cluster("partition", *(["-host"] if self._isolates_hosts else []), *names)
        else:
            self.cluster("heal", "-nodes")
        self.isolated_nodes = names

    def between(
        self,
        description: str,
        pairs: Sequence[tuple[str, str]],
        *flags: str,
        on_end: Callable[[], None] = lambda: None,
    ) -> Fault:
        """Run ``lictor cluster fault`` for each pair. Undoing it brings back the pair's previous fault."""

        def apply() -> None:
            for pair in pairs:
                self.cluster("fault", *flags, *pair)
                self._flags.setdefault(pair, []).append(flags)

        def repair() -> None:
            for pair in pairs:
                remaining = [item for item in self._flags[pair] if item is not flags]
                self.cluster("fault", *(remaining[-1] if remaining else ["-clear"]), *pair)
                self._flags[pair] = remaining
            on_end()

        return self.inject(description, apply, repair)

    def slow_down(self, description: str, server: str, flags: dict[str, str]) -> Fault:
        """Run ``lictor cluster slow``. Undoing it leaves the server's other slow faults in effect."""

        def repair() -> None:
            self._set_slowness(server, [item for item in self._slowness[server] if item is not flags])

        return self.inject(
            description, lambda: self._set_slowness(server, [*self._slowness.get(server, ()), flags]), repair
        )

    def _set_slowness(self, server: str, faults: list[dict[str, str]]) -> None:
        """If this leaves no server slow, the command waits for the nodes, but not for the apps' health."""
        values = {"-disk": "0", "-bandwidth": "0", "-delay": "0"}
        for flags in faults:
            values |= flags
        self.cluster("slow", *(f"{flag}={value}" for flag, value in values.items()), server)
        self._slowness[server] = faults

    def heal(self) -> None:
        """Undo every fault. The nodes come first, because the rest needs a quorum."""
        self._keep_evidence()
        for server in [name for name, faults in self._slowness.items() if faults]:
            self._set_slowness(server, [])
        down = [row for row in self.program.status() if row["state"] != "running"]
        if nodes := [row["name"] for row in down if "raft" in row]:
            self._isolate([])
            self.revive(nodes)
        self.cluster("heal")
        if down:
            self.revive()
        elif self.isolated_nodes:
            self.cluster("wait")
        self.isolated_nodes = []
        self._repairs.clear()
        self._flags.clear()


def _led_to(cause: BaseException, failure: BaseException | None) -> bool:
    while failure is not None and failure is not cause:
        failure = failure.__context__
    return failure is cause
