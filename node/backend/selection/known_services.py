"""Tells a service that merely has no running proxy from a name that nothing has."""

from node.backend.interface import Reads
from raftstate.model.rows.intention import Intention
from raftstate.model.values.name_case import name_key


async def is_known_service(backend: Reads, name: str) -> bool:
    """Whether an instance, an intention or an entry has this name, or ACLs may hide one. Raises NodeError."""
    instances = await backend.query("catalog.service", {"service": name})
    if instances.value or instances.filtered:
        return True
    intentions = await backend.query("intentions.list", {})
    entries = await backend.query("config.list", {"kind": ""})
    names = {entry["Name"] for entry in entries.value}
    for row in intentions.decode(list[Intention]):
        names |= {row.source_service or row.source_name, row.destination_service or row.destination_name}
    return intentions.filtered or entries.filtered or name_key(name) in map(name_key, names)
