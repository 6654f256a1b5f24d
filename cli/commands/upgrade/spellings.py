"""The objects whose names differ only in case, which release 0.10.0 relates to each other."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected
from proxy.authz.other_spellings import allows_all, destination_of, source_of
from raftstate.entries import INTENTIONS, stored_kinds
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE
from raftstate.model.values.name_case import ANY_CASE_KINDS, Spellings


def objects_that_differ_in_case(inventory: Inventory) -> Iterator[Affected]:
    """Yield the nodes, services and entries that are stored in several spellings."""
    names = {kind: [name for name, _ in inventory.entries(kind)] for kind in (*stored_kinds(), INTENTIONS)}
    names["node"] = [row["Node"] for row in inventory.read(inventory.api.catalog.nodes()) or ()]
    names["service"] = inventory.services
    for kind, stored in names.items():
        spellings = Spellings(stored)
        for name in stored:
            if others := _others(spellings, [name]):
                change = f"it differs only in case from {others}; each is kept under its own name"
                if kind == "service":
                    change += ", but a denial of calls to either needs intention:write on both"
                yield Affected(kind, name, change, "if they are meant to be the same, keep only one")


def entries_for_other_spellings(inventory: Inventory) -> Iterator[Affected]:
    """Yield the entries that would apply to more services with the new default."""
    services = Spellings(inventory.services)
    for kind in sorted(ANY_CASE_KINDS):
        entries = dict(inventory.entries(kind))
        for name in entries:
            if others := ", ".join(other for other in services.of(name) if other not in entries):
                yield Affected(kind, name, f"it also applies to {others} if you turn on {NAMES_IGNORE_CASE.name}")


def denials_for_other_spellings(inventory: Inventory) -> Iterator[Affected]:
    """Yield the intentions that begin to restrict a service which is registered, or named in another intention."""
    if not inventory.read(inventory.api.intentions.all()):
        return
    pairs = [(row, (source_of(row)[0], destination_of(row)[0])) for row in inventory.evidence.intentions]
    spellings = Spellings([*inventory.services, *(name for _, names in pairs for name in names)])
    for row, names in pairs:
        if (row.ports or not allows_all(row)) and (others := _others(spellings, names)):
            change = f"what it denies is now also denied for {others}"
            remedy = "if that is another service, give it a name that differs in more than case"
            yield Affected("intention", f"{row.source_reference} => {row.destination_name}", change, remedy)


def _others(spellings: Spellings, names: Iterable[str]) -> str:
    return ", ".join(other for name in names for other in spellings.others(name))
