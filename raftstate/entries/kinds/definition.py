"""The definition of a kind of configuration entry: everything that the rest of Lictor knows about it."""

from collections.abc import Iterator, Mapping
from typing import Any, Literal

import msgspec

from raftstate.entries.schema import NamespacedSchema

Permission = Literal["anyone", "service", "intentions", "mesh", "operator"]
"""The ACL permission that an entry requires.

``service`` and ``intentions`` apply to the service that the entry is named after.
"""
Entry = Mapping[str, Any]


class EditorHelp(msgspec.Struct, frozen=True):
    """The help that the web UI's editor shows for a kind."""

    label: str
    description: str
    """What an entry of this kind is for."""
    fields: Mapping[str, str]
    """The usual fields, each with its meaning."""
    template: Mapping[str, Any]
    """The template for a new entry. ``$NAME`` is replaced with the entry's name."""


class Kind(msgspec.Struct, frozen=True):
    """A kind of configuration entry."""

    name: str
    schema: type[NamespacedSchema]
    """Its schema and validation. Unsupported fields are included, so that they are rejected with a reason."""
    read: Permission
    write: Permission
    editor: EditorHelp
    level: int = 0
    """The feature level that it requires. See `raftstate.model.levels`."""
    destination_fields: tuple[str, ...] = ()
    """The paths of the fields that name destination services, such as ``Routes.Destination.Service``.

    In a path, ``*`` matches every key.
    """
    declares_service: bool = False
    """Whether an entry defines the service that it is named after, so that references to it are not dangling."""
    needs_http: str = ""
    """Why the service that an entry is named after must use HTTP; empty if any protocol will do."""
    only_name: str = ""
    """The only name that an entry may have; empty allows any."""
    reserved_names: Mapping[str, str] = msgspec.field(default_factory=dict)
    """Names that a new entry may not have, each with its error message."""
    accepts_mode: bool = False
    """Whether the entry's ``Meta`` may set the intentions mode."""
    always_included: tuple[str, ...] = ()
    """Objects that Consul's responses include even when they are empty."""
    stored: bool = True
    """Whether it is stored as an entry. Intentions are separate rows, of which the entry is only a view."""

    def references(self, entry: Entry) -> Iterator[str]:
        """Yield the services that an entry routes to, in any cluster."""
        paths = (path.split(".") for path in self.destination_fields)
        return (name for path in paths if path[0] in entry for _, name in _service_names(entry, "", *path))

    def may_refer(self, entry: Entry) -> bool:
        """Whether an entry has any of the fields that contain references."""
        return any(path.partition(".")[0] in entry for path in self.destination_fields)

    def located_references(self, entry: Entry) -> Iterator[tuple[str, str]]:
        """Yield (field path, service name) for each service that an entry routes to, unless it names a cluster."""
        for path in self.destination_fields:
            yield from _service_names(entry, "", *path.split("."), local_only=True)


def _service_names(value: Any, at: str, *path: str, local_only: bool = False) -> Iterator[tuple[str, str]]:
    """Yield the service names at a path of an entry, which need not be valid. The wildcard ``*`` is skipped."""
    if isinstance(value, list | tuple):
        for position, item in enumerate(value):
            yield from _service_names(item, f"{at}[{position}]", *path, local_only=local_only)
    elif path and path[0] == "*" and isinstance(value, Mapping):
        for key, item in value.items():
            yield from _service_names(item, f"{at}[{key!r}]", *path[1:], local_only=local_only)
    elif path and isinstance(value, Mapping):
        if not (local_only and (value.get("Peer") or all(value.get("Datacenters") or [value.get("Datacenter")]))):
            where = f"{at}.{path[0]}" if at else path[0]
            yield from _service_names(value.get(path[0]), where, *path[1:], local_only=local_only)
    elif not path and isinstance(value, str) and value not in ("", "*"):
        yield at, value
