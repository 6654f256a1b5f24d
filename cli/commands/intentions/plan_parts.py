"""Has the agent predict a plan of any size. One that is too large for a request is sent in parts.

What a pair may call depends on its own intentions, and on those for ``*``. So each part repeats the latter.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any

from cli.api.client import Api
from cli.commands.intentions.prediction import simulation_of
from cli.errors import CliError
from cli.terminal.progress import Progress
from node.api.client.response import Response
from node.api.desired_state.plan import Change
from node.api.desired_state.rows import INTENTION
from node.observability.traffic.wildcard_calls import has_wildcards
from node.version import PREVIOUS_RELEASE
from proxy.http_client.agent_messages import Headers
from raftstate.model.rows.intention import WILDCARD, split_peer_reference
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key
from raftstate.model.values.predictions import ALL_CALLS, CALLS_SINCE_HEADER, ENTRIES_JUDGED_HEADER
lazy from node.api.client.results import Effect

PART_BYTES_MAX = 256 * 1024
"""A quarter of an agent's default limit. The rest is for what each part repeats."""
_ALL_SERVICES = ""

_Pair = tuple[str, str]
"""A source and a destination, without their instances, datacenters or peers."""


def simulate_plan(
    api: Api, changes: Sequence[Change], period_s: float, fields: Mapping[str, Any], progress: Progress | None = None
) -> Response[list[Effect]]:
    """Return the prediction for the changes of intentions. ``fields``: the rest of the request. Raises CliError."""
    changes = [change for change in changes if change.row.kind == INTENTION]
    if _size_of(changes) <= PART_BYTES_MAX:
        return _simulate(api, {**simulation_of(changes, period_s), **fields})
    defaults = {(entry["Kind"], entry["Name"]): entry for entry in api.config.entries("service-defaults").rows()}
    changes_entries = bool(fields.get("ConfigEntries") or fields.get("DeleteConfigEntries"))
    split = PlanParts(changes, by_caller=changes_entries or has_wildcards(defaults))
    effects: dict[str, Effect] = {}
    headers: dict[str, str] = {}
    lost_until = ""
    for number, part in enumerate(split.parts, 1):
        if progress is not None:
            progress.step = f"Simulating part {number} of {len(split.parts)}"
        request = simulation_of(split.changes_of(part), period_s)
        request["Destinations"] = split.destinations_of(part)
        response = _simulate(api, {**request, **fields})
        rows = (row for row in response.json() if split.is_decided_by(part, row["Source"], row["Destination"]))
        effects.update((json.dumps(row), row) for row in rows)
        headers.update(response.headers)
        if (known_since := response.headers[CALLS_SINCE_HEADER]) != ALL_CALLS:
            lost_until = max(lost_until, known_since)
    if lost_until:
        headers[CALLS_SINCE_HEADER.lower()] = lost_until
    return Response(200, Headers(headers.items()), f"[{','.join(effects)}]".encode())


def _simulate(api: Api, request: dict[str, Any]) -> Response[list[Effect]]:
    response = api.mesh.simulate(request)
    if ENTRIES_JUDGED_HEADER not in response.headers:
        raise CliError(f"the agent runs Lictor before {PREVIOUS_RELEASE}, and omits what it cannot judge: upgrade it")
    return response


def _size_of(changes: Iterable[Change]) -> int:
    return len(json.dumps(simulation_of(changes, 0.0)))


def _names_of(change: Change) -> _Pair:
    source, _, destination = change.row.name.partition(" => ")
    return split_peer_reference(source)[1].partition(":")[0], destination.partition(":")[0]


class PlanParts:
    """The parts of a plan. ``by_caller``: keep a caller's changes together, because its calls may arrive anywhere."""

    def __init__(self, changes: Sequence[Change], *, by_caller: bool) -> None:
        self._by_caller = by_caller
        self._shared: list[Change] = []
        self._by_pair: dict[_Pair, list[Change]] = {}
        for change in changes:
            pair = self._pair_of(*_names_of(change))
            if pair[1] == WILDCARD:
                self._shared.append(change)
            else:
                self._by_pair.setdefault(pair, []).append(change)
        self._destinations = {destination for _, destination in self._by_pair}
        self.parts = list(self._packed())
        """The pairs of each part."""

    def _pair_of(self, caller: str, service: str) -> _Pair:
        return name_key(Identity.named(caller).service), _ALL_SERVICES if self._by_caller else name_key(service)

    def _packed(self) -> Iterator[set[_Pair]]:
        if self._by_pair and not self._by_caller:
            yield set()  # for the destinations that have no change of their own
        sizes = {pair: _size_of(changes) for pair, changes in self._by_pair.items()}
        part: set[_Pair] = set()
        size = 0
        for pair in sorted(sizes, key=lambda item: item[::-1]):
            needed = {pair, (WILDCARD, pair[1])}
            if part and size + sum(sizes.get(item, 0) for item in needed - part) > PART_BYTES_MAX:
                yield part
                part = set()
                size = 0
            size += sum(sizes.get(item, 0) for item in needed - part)
            part |= needed
        yield part

    def destinations_of(self, part: Set[_Pair]) -> list[str]:
        """Return the services whose calls a part decides; none if those may be any."""
        changes = (change for pair in part for change in self._by_pair.get(pair, ()))
        return [] if self._by_caller else sorted({_names_of(change)[1] for change in changes})

    def changes_of(self, part: Set[_Pair]) -> list[Change]:
        """Return the changes to predict together."""
        return [*self._shared, *(change for pair in sorted(part) for change in self._by_pair.get(pair, ()))]

    def is_decided_by(self, part: Set[_Pair], caller: str, service: str) -> bool:
        """Whether a part has all changes that apply to the calls in a row of its prediction."""
        pair = self._pair_of(caller, service)
        if pair in self._by_pair:
            return pair in part
        return (WILDCARD, pair[1]) in part or pair[1] not in self._destinations
