"""What the first clean runs show: which calls are the same in each run, and which of them work. Pure.

Concurrent calls change places, so a call is identified by what it asks for. Of its names, it gets:

1. the usual one, which has ``*`` for values: ``GET /items/*``;
2. a finer one, if a run has several such calls, and their values are the same in each run: ``GET /items/7``;
3. a coarser one, if even the usual name changes from run to run: ``GET /users/**``.

Only calls with the same name are told apart by their order.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from pytest_lictor.explore.calls import CONNECT, CallId, Edge, RecordedCall, Selection, Status

Name = tuple[Edge, str]
Calls = dict[CallId, RecordedCall]
"""The calls of a run, in their order."""


def names_of(calls: Iterable[RecordedCall]) -> set[Name]:
    return {(call.edge, name) for call in calls for name in call.operation.names}


def without_success(names: Iterable[Name], calls: Iterable[RecordedCall]) -> list[Name]:
    """Return the names that none of these calls has succeeded with."""
    succeeded = names_of(call for call in calls if call.status is Status.SUCCEEDED)
    return [name for name in names if name not in succeeded]


def _usual_name(call: RecordedCall) -> Name:
    return call.edge, call.operation.name


def _masked_name(id: CallId) -> Name:
    return id.edge, (id.masked or id).operation


def _shared_by_different_calls(run: Sequence[RecordedCall]) -> set[Name]:
    variants = Counter(name for name, _ in {(_usual_name(call), call.operation.finer) for call in run})
    return {name for name, count in variants.items() if count > 1}


class Baseline:
    """The first run fills pools and caches, so only the last two of ``runs`` are typical."""

    def __init__(self, runs: Sequence[Sequence[RecordedCall]], ignored: Sequence[Selection] = ()) -> None:
        self._ignored = ignored
        typical = runs[-2:]
        self._steady_names = set.intersection(*map(names_of, typical))
        self._ambiguous_names = set.union(*map(_shared_by_different_calls, runs))
        self._names_of_changing_calls = self._changing_names(typical)

        named = [self.identify(run) for run in runs]
        self.all = [pair for run in named for pair in run.items()]
        """The calls of all these runs."""
        self.steady: Calls = {id: call for id, call in named[-1].items() if all(id in run for run in named[-2:])}
        """The calls that each typical run made."""
        self.unanswered = self._always_failing(named) | self._always_failing(named[-2:])
        """The calls that always failed."""
        self.targets = self._targets(named[-2:])
        """The calls to inject faults into."""
        succeeded = (id for id in self.steady if any(run[id].status is Status.SUCCEEDED for run in named[-2:]))
        self.working = list(dict.fromkeys(map(_masked_name, succeeded)))
        """The steady calls that succeeded."""
        others = (id for id, call in self.targets.items() if call.status is Status.SUCCEEDED)
        self.occasional = [name for name in dict.fromkeys(map(_masked_name, others)) if name not in self.working]
        """The other targets that succeeded."""

    def _changing_names(self, runs: Sequence[Sequence[RecordedCall]]) -> set[Name]:
        """Return the most exact name that each run has, for the calls whose usual name is not in each run."""
        changing = [[call for call in run if _usual_name(call) not in self._steady_names] for run in runs]
        shared = set.intersection(*map(names_of, changing))
        names = set()
        for call in changing[-1]:
            candidates = [(call.edge, name) for name in call.operation.coarser if (call.edge, name) in shared]
            names.update(candidates[:1])
        return names

    def name_of(self, call: RecordedCall) -> str:
        operation = call.operation
        if _usual_name(call) not in self._steady_names:
            names = [name for name in operation.coarser if (call.edge, name) in self._names_of_changing_calls]
        elif _usual_name(call) in self._ambiguous_names:
            names = [name for name in operation.finer if (call.edge, name) in self._steady_names]
        else:
            names = []
        return names[0] if names else operation.name

    def is_ignored(self, call: RecordedCall) -> bool:
        return any(selection.contains(call) for selection in self._ignored)

    def identify(self, run: Sequence[RecordedCall]) -> Calls:
        """Name the calls of a run, without the ignored ones."""
        counts: Counter[Name] = Counter()
        calls = {}
        for call in run:
            counts.update(names_of([call]))
            name = self.name_of(call)
            masked = None
            if name in call.operation.finer:
                masked = CallId(call.edge, call.operation.name, counts[_usual_name(call)])
            if not self.is_ignored(call):
                calls[CallId(call.edge, name, counts[call.edge, name], masked)] = call
        return calls

    def _always_failing(self, runs: Sequence[Calls]) -> Calls:
        """A call that only some runs make may fail, as long as its upstream answers another one."""
        calls = [pair for run in runs for pair in run.items()]
        statuses: defaultdict[Name, set[Status]] = defaultdict(set)
        for id, call in calls:
            statuses[id.edge, id.operation].add(call.status)
        answers = {Status.SUCCEEDED, Status.REJECTED}
        answering = {edge for (edge, _), seen in statuses.items() if seen & answers}
        unanswered = {}
        for id, call in calls:
            always_fails = call.status is Status.FAILED and not statuses[id.edge, id.operation] & answers
            is_essential = id in self.steady and call.operation is not CONNECT
            if always_fails and (is_essential or id.edge not in answering):
                unanswered[id] = call
        return unanswered

    def _targets(self, typical: Sequence[Calls]) -> Calls:
        """Add the calls that only one run made, such as those of a background job, unless they are repetitions."""
        steady = {(id.edge, id.operation) for id in self.steady}
        occasional = {
            id: call for run in typical for id, call in run.items() if (id.edge, id.operation) not in steady
        }
        calls = self.steady | occasional
        return {id: call for id, call in calls.items() if call.operation.kinds and id not in self.unanswered}

    def failing(self, calls: Sequence[RecordedCall]) -> list[Name]:
        """Return the calls that succeeded in the baseline, and that were made here without success."""
        ended = names_of(call for call in calls if call.status is not Status.PENDING)
        return [name for name in self.not_working(calls) if name in ended]

    def not_working(self, calls: Iterable[RecordedCall]) -> list[Name]:
        """Return the calls that succeeded in the baseline, but not among these."""
        return without_success(self.working, calls)
