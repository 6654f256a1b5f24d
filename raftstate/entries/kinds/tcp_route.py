"""``tcp-route``: routes connections from a gateway listener to a service."""

from collections.abc import Mapping
from typing import Any, override

from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.kinds.http_route import BackendSchema, Parent
from raftstate.entries.schema import Problems, StatusEntry


class TcpService(BackendSchema, frozen=True):
    """The service that receives the connections."""

    tls: dict[str, Any] | None = None
    limits: dict[str, Any] | None = None

    unsupported_fields = {
        "TLS": ("per-service TLS is not supported: set the certificates on the gateway's listener", ())
    }

    required_fields = ("Name",)

    @property
    @override
    def limit_fields(self) -> Mapping[str, Any] | None:
        return self.limits


class TcpRouteEntry(StatusEntry, frozen=True):
    """``tcp-route``"""

    parents: tuple[Parent, ...] = ()
    services: tuple[TcpService, ...] = ()

    @override
    def problems(self) -> Problems:
        if len(self.services) > 1:
            yield "Services", "a tcp-route can have only one service"


TCP_ROUTE = Kind(
    "tcp-route",
    TcpRouteEntry,
    read="mesh",
    write="mesh",
    level=1,
    destination_fields=("Services.Name",),
    editor=EditorHelp(
        label="TCP route",
        description="Routes TCP connections from a gateway to a service.",
        fields={"Parents": "Kind (api-gateway), Name, and SectionName for one listener", "Services": "one Name"},
        template={"Parents": [{"Kind": "api-gateway", "Name": "gateway"}], "Services": [{"Name": "$NAME"}]},
    ),
)
