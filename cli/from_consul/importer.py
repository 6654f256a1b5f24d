"""Runs the passes of an import: reads both clusters, and writes the changes that are safe."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from cli.client import Api
from cli.commands.apply_plan import Change
from cli.commands.apply_rows import KEY, Row
from cli.from_consul.hidden import Visibility
from cli.from_consul.plan import compare, synchronized_after, without
from cli.from_consul.read import Source, read_content
from cli.from_consul.rows import Content, RowKey, Skipped, removed_services
from cli.from_consul.write import write_changes

_LOCKED = "a session in this cluster holds its lock, so it is kept"
_MAYBE_HIDDEN = "ACLs may hide it, or a part of it, so it is kept unchanged: use a management token"


@dataclass(frozen=True)
class Pass:
    """The content of both clusters at one time, and what an import does about their differences."""

    source: Content
    destination: Content
    changes: list[Change]
    skipped: list[Skipped]


class Importer:
    """Imports the old cluster's changes, including deletions, one pass at a time.

    An object is written again only when it changes there, because hosts that have cut over write to the new cluster.
    """

    def __init__(self, old: Source, new: Api, *, prune: bool) -> None:
        self._old, self._new, self._prune = old, new, prune
        self._synchronized: dict[RowKey, Row] = {}
        self._reported: set[Skipped] = set()

    def plan(self) -> Pass:
        """Read both clusters, and return the next pass without writing it."""
        source, destination = read_content(self._old), read_content(self._new)
        changes, skipped = compare(source, destination, prune=self._prune, synchronized=self._synchronized)
        withheld = list(self._harmful(changes, source, destination))
        return Pass(source, destination, without(changes, withheld), [*source.skipped, *skipped, *withheld])

    def write(self, planned: Pass) -> Pass:
        """Write a pass. Return it with the rejected changes among the skipped objects."""
        rejected = write_changes(self._new, planned.changes)
        source, destination, skipped = planned.source, planned.destination, planned.skipped + rejected
        self._synchronized = synchronized_after(self._synchronized, source, destination, skipped)
        return Pass(source, destination, without(planned.changes, rejected), skipped)

    def step(self) -> tuple[list[Change], list[Skipped]]:
        """Run one pass. Return its changes, and the skipped objects that the previous pass did not skip."""
        done = self.write(self.plan())
        newly_skipped = [item for item in dict.fromkeys(done.skipped) if item not in self._reported]
        self._reported = set(done.skipped)
        return done.changes, newly_skipped

    def _harmful(self, changes: Sequence[Change], source: Content, destination: Content) -> Iterator[Skipped]:
        """Yield the changes that would break a lock, or remove something that is only hidden in the old cluster."""
        visibility = Visibility(self._old) if isinstance(self._old, Api) else None
        for change in changes:
            kind, name = change.row.kind, change.row.name
            if kind == KEY and name in destination.locked_keys:
                yield Skipped(kind, name, _LOCKED)
            elif (kind in source.incomplete and removed_services(change)) or (
                visibility is not None and visibility.may_hide_removed(change)
            ):
                yield Skipped(kind, name, _MAYBE_HIDDEN, failed=True)
