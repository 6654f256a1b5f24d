"""Whether ACLs change a service's discovery chain."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from node.backend.acl.reading import Reader
from node.backend.interface import Reads
from node.backend.new_defaults import as_looked_up
from node.backend.service_rules import entry_rows
from raftstate.entries import BadEntry, compile_plan


async def chain_uses_hidden_entry(unfiltered: Reads, reader: Reader, service: str, datacenter: str) -> bool:
    """Whether the full chain uses an entry that the token may not read.

    The token's chain is compiled without it, and may then depend on entries that the full chain does not use.
    """
    if reader.can_read_all("service"):
        return False
    rows = (await entry_rows(unfiltered, [service], "stale")).value
    stored = await as_looked_up(unfiltered, {(row["Kind"], row["Name"]): row for row in rows})
    used: list[Mapping[str, Any]] = []

    def lookup(kind: str, name: str) -> Mapping[str, Any] | None:
        if (row := stored.get((kind, name))) is None:
            return None
        used.append(row)
        return row

    with suppress(BadEntry):  # a broken chain has used these entries too
        compile_plan(service, lookup, datacenter)
    _, is_filtered = await reader.filter_result("config.list", {}, used)
    return is_filtered
