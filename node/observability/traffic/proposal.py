"""A proposed change of intentions and configuration entries, and the services whose calls it can affect. Pure."""

from collections.abc import Sequence
from functools import cached_property
from typing import Any

from node.observability.traffic.decisions import Entries, Rules
from node.observability.traffic.egress import EGRESS_KINDS
from node.observability.traffic.findings import ChangedEntries
from node.observability.traffic.simulate import Evidence, Gap, Prediction
from raftstate.entries.kinds.mesh import is_mesh_only
from raftstate.model.rows.intention import WILDCARD, Intention
from raftstate.model.values.name_case import name_key
from raftstate.model.values.predictions import acceptance_id
from raftstate.state.intention_tables import intention_key


class Proposal:
    """The stored intentions and entries, and those after a change."""

    def __init__(
        self, before: Sequence[Intention], after: Sequence[Intention], entries_before: Entries, entries_after: Entries
    ) -> None:
        self.before = before
        self.after = after
        self.entries_before = entries_before
        self.entries_after = entries_after
        keys = () if entries_before is entries_after else {*entries_before, *entries_after}
        entries = [key for key in keys if entries_before.get(key) != entries_after.get(key)]
        egress_kinds = {kind for kind, name in entries if self._affects_egress(kind, name)}
        self.changes_egress = bool(egress_kinds)
        self.narrows_egress = self.changes_egress and (egress_kinds != {"mesh"} or _is_mesh_only(entries_after))
        self._named = _changed_destinations(before, after)
        self._named |= {name for kind, name in entries if kind == "service-defaults"}
        self._named |= {WILDCARD for kind, _ in entries if kind == "proxy-defaults"}
        self.services = None if WILDCARD in self._named else frozenset(self._named)
        """The services whose callers may be affected; None for all."""

    def _affects_egress(self, kind: str, name: str) -> bool:
        if kind == "mesh":
            return _is_mesh_only(self.entries_before) != _is_mesh_only(self.entries_after)
        if kind != "service-defaults":
            return kind in EGRESS_KINDS
        return any(
            side.get((kind, name), {}).get("Destination") for side in (self.entries_before, self.entries_after)
        )

    def rules(
        self, services: frozenset[str] | None, default_before: bool, default_after: bool
    ) -> tuple[Rules, Rules]:
        """Return the old and the new rules, with only the intentions that apply to the ``services``."""
        before = Rules(_applying_to(services, self.before), default_before, self.entries_before)
        after = Rules(_applying_to(services, self.after), default_after, self.entries_after)
        return before, after

    @cached_property
    def subject(self) -> str:
        """A digest of the whole change, for the ID of a row that no single object causes."""
        entries = ChangedEntries(self.entries_before, self.entries_after)
        old, new = ({repr(_content(row)) for row in rows} for rows in (self.before, self.after))
        return acceptance_id("", "", (sorted(old - new), sorted(new - old), entries.digests(sorted(entries.keys))))

    def distinct_services(self) -> set[str]:
        """Return the services that any rule names, and ``*``, which stands for all others."""
        with_defaults = (name for kind, name in self.entries_before if kind == "service-defaults")
        return {WILDCARD, *self._named, *map(_destination, self.before), *with_defaults}

    def may_narrow_anywhere(self) -> bool:
        """Whether it could block a call in a datacenter of which nothing is known, not even the default."""
        services = self.services or self.distinct_services()
        for default_allow in (False, True):
            prediction = Prediction(*self.rules(self.services, default_allow, default_allow), Evidence())
            if any(prediction.narrows(Gap(name, "")) for name in services):
                return True
        return self.narrows_egress


def _is_mesh_only(entries: Entries) -> bool:
    return is_mesh_only(entries.get(("mesh", "mesh")))


def _destination(row: Intention) -> str:
    return row.destination_service or row.destination_name


def _applying_to(services: frozenset[str] | None, rows: Sequence[Intention]) -> Sequence[Intention]:
    if services is None:
        return rows
    keys = {WILDCARD, *map(name_key, services)}
    return [row for row in rows if name_key(_destination(row)) in keys]


def _changed_destinations(before: Sequence[Intention], after: Sequence[Intention]) -> set[str]:
    kept = set(map(id, before)) & set(map(id, after))
    old, new = ({_content(row) for row in rows if id(row) not in kept} for rows in (before, after))
    return {content[0] for content in old ^ new}


def _content(row: Intention) -> tuple[Any, ...]:
    return _destination(row), intention_key(row), row.action, row.permissions, row.jwt, row.ports, row.port_action
