"""What each configuration entry refers to, derived from the definition of its kind."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from typing import Any

from node.diagnosis.objects import SERVICE, object_id
from raftstate.chain.kinds import KINDS
from raftstate.chain.kinds.exported_services import EXPORTED_SERVICES
from raftstate.chain.kinds.service_resolver import remote_references
from raftstate.chain.references import references_of_entry
from raftstate.model.suggestions import nearest


def services_of(kind: str, entry: Mapping[str, Any]) -> list[str]:
    """Return the services that an entry sends calls to. A service may be exported just for discovery."""
    if kind not in KINDS or kind == EXPORTED_SERVICES.name or not KINDS[kind].destination_fields:
        return []
    local = (name for _, name in KINDS[kind].located_references(_drop_zero_weights(entry)))
    return list(dict.fromkeys((*local, *remote_references(entry))))


def needs_of(kind: str, entry: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the IDs of the services and entries that an entry needs."""
    services = (object_id(SERVICE, name) for name in services_of(kind, entry))
    return (*services, *dict.fromkeys(object_id(*key) for key in references_of_entry(kind, entry)))


def _drop_zero_weights(value: Any) -> Any:
    """Return a part of an entry without the destinations that get no traffic in a weighted split."""
    if isinstance(value, Mapping):
        return {key: _drop_zero_weights(item) for key, item in value.items()}
    if not isinstance(value, list | tuple):
        return value
    weighted = [item for item in value if isinstance(item, Mapping) and item.get("Weight")]
    return [_drop_zero_weights(item) for item in weighted or value]


def suggestion(name: str, known: Iterable[str]) -> str:
    """Return the start of a remedy that suggests the nearest known name; empty if none is near."""
    closest = nearest(name, known)
    return f"did you mean {closest}? Otherwise, " if closest else ""


def read_command(kind: str, name: str) -> str:
    """Return the command that prints an entry."""
    return f"lictor config read -kind {shlex.quote(kind)} -name {shlex.quote(name)}"
