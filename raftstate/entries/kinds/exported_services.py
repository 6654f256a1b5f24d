"""``exported-services``: the services that each peer may discover and call."""

from typing import override

from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Entry, NamespacedSchema, Problems, Schema, count_problems
from raftstate.model.rows.peering import ROUTING_FIELD, peer_name_problem

NAME = "default"
WILDCARD = "*"


class Consumer(Schema, frozen=True):
    """One of a service's ``Consumers``."""

    peer: str = ""
    partition: str = ""
    sameness_group: str = ""

    @override
    def problems(self) -> Problems:
        if self.partition:
            yield "Partition", "admin partitions are not supported: export the service to a Peer"
        elif self.sameness_group:
            yield "SamenessGroup", "sameness groups are not supported: list each Peer"
        elif self.peer == WILDCARD:
            yield "Peer", "services cannot be exported to all peers: list each one"
        elif problem := peer_name_problem(self.peer):
            yield "Peer", problem if self.peer else "is required"


class Export(NamespacedSchema, frozen=True):
    """One of the entry's ``Services``."""

    name: str = ""
    consumers: tuple[Consumer, ...] = ()
    apply_resolver_and_splitter: bool = False

    required_fields = ("Name",)
    accepts_all_namespaces = True

    @override
    def problems(self) -> Problems:
        yield from count_problems(self.consumers, "Consumers")
        if not self.consumers:
            yield "Consumers", "must have at least one consumer"
        if WILDCARD in self.name and self.name != WILDCARD:
            yield "Name", f"{self.name[:80]!r}: the wildcard * must be the whole name"


class ExportedServicesEntry(Entry, frozen=True):
    """``exported-services``"""

    services: tuple[Export, ...] = ()

    @override
    def problems(self) -> Problems:
        yield from count_problems(self.services, "Services")


EXPORTED_SERVICES = Kind(
    "exported-services",
    ExportedServicesEntry,
    read="mesh",
    write="mesh",
    level=2,
    only_name=NAME,
    destination_fields=("Services.Name",),
    editor=EditorHelp(
        label="Exported services",
        description="The services that each cluster peer may discover and, if an intention allows it, call.",
        fields={
            "Services.Name": "a service, or * for all",
            f"Services.{ROUTING_FIELD}": "whether the service's resolver and splitter apply to the peers' calls",
            "Consumers.Peer": "the name of a peering",
        },
        template={"Services": [{"Name": "api", "Consumers": [{"Peer": "partner"}]}]},
    ),
)
