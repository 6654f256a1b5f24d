"""Request bodies of catalog writes (``/v1/catalog`` and ``/v1/txn``), and their conversion to rows."""

from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from node.api.http.requests.body import IndexedBody
from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest, OtherDatacenter, require_datacenter
from node.api.http.writes.ids import uuid_of
from node.config.definitions.probe_fields import PROBE_DURATIONS, ProbeFields
from node.config.definitions.services_and_checks import ServiceAddress
from raftstate.model.rows.catalog import STATUSES, Check, Node, ServiceInstance, Weights, with_default_ports
from raftstate.model.values.clean import Address, Name, TaggedAddress
from raftstate.model.values.durations import format_duration, input_duration_s
from raftstate.model.values.input_warnings import warn
from raftstate.model.wire import Wire, from_fields_of
from raftstate.state import commands


class ConnectBody(Wire, frozen=True):
    """The ``Connect`` part of a service."""

    native: bool = False


class ServiceBody(ServiceInstance, frozen=True, kw_only=True):
    """A service. It also accepts the read-only fields of Consul's responses, which clients may send back."""

    node: Name = ""
    id: Name = ""
    service: Name = ""
    tagged_addresses: dict[str, ServiceAddress] = {}
    connect: ConnectBody | None = None
    datacenter: str = ""
    content_hash: str = ""

    misplaced_fields: ClassVar[Mapping[str, str]] = {
        "name": "use Service for the service's name",
        **dict.fromkeys(("check", "checks"), "move it next to Service, and set its ServiceID"),
    }

    def row(self, ctx: Context, node: str) -> ServiceInstance:
        """Return the catalog row. Raises HttpError."""
        require_datacenter(self.datacenter, ctx.datacenter)
        if self.node not in ("", node):
            raise BadRequest(f"Service.Node is {self.node[:80]!r}, but the registration is for node {node[:80]!r}")
        row = from_fields_of(
            ServiceInstance,
            self,
            node=node,
            id=self.id or self.service,
            tagged_addresses=self.tagged_addresses and msgspec.to_builtins(self.tagged_addresses),
            weights=self.weights if self.weights != _NO_WEIGHTS else Weights(),
            connect_native=self.connect_native or (self.connect is not None and self.connect.native),
        )
        return with_default_ports(row)


_NO_SERVICE = ServiceBody()
_NO_WEIGHTS = Weights(0, 0)
"""What Consul's Go client sends for a service without weights."""


class DefinitionBody(ProbeFields, frozen=True):
    """A check's definition. Agents use it to check external nodes; see `node.agent.external`."""

    h2ping_use_tls: bool = False
    """Unlike on an agent, as in Consul."""
    os_service: str = msgspec.field(default="", name="OSService")
    script_args: tuple[str, ...] = ()
    docker_container_id: str = msgspec.field(default="", name="DockerContainerID")
    shell: str = ""
    alias_node: str = ""
    alias_service: str = ""
    ttl: str | int = ""
    interval: str | int = ""
    timeout: str | int = ""
    deregister_critical_service_after: str | int = ""
    output_max_size: int = 0

    def stored(self) -> dict[str, Any]:
        """Return the fields that are set, under Consul's names. Raises BadRequest for a malformed duration."""
        stored = {name: value for name, value in msgspec.to_builtins(self).items() if value}
        for name in stored.keys() & _DURATIONS:
            try:
                stored[name] = format_duration(input_duration_s(stored[name]))
            except ValueError as error:
                raise BadRequest(f"Request decode failed: Definition.{name}: {error}") from None
        return stored

    def type(self) -> str:
        """Return the type of the check, as Consul names it; empty if the definition has none."""
        for kind, provided in (
            ("script", self.script_args), ("http", self.http), ("tcp", self.tcp), ("udp", self.udp),
            ("grpc", self.grpc), ("h2ping", self.h2ping), ("os_service", self.os_service),
            ("alias", self.alias_node or self.alias_service), ("ttl", self.ttl),
        ):  # fmt: skip
            if provided:
                return kind
        return ""


_SHARED_FIELDS = ("interval", "timeout")
"""Fields that exist both on a check and in its definition."""
_DURATIONS = {"TTL", *PROBE_DURATIONS}


class CheckBody(IndexedBody, frozen=True):
    """A check. The server sets ``ServiceName``, ``ServiceTags`` and the indexes; clients may send them back."""

    check_id: Name = ""
    name: Name = ""
    status: str = ""
    notes: str = ""
    output: str = ""
    service_id: Name = ""
    node: Name = ""
    type: str = ""
    definition: DefinitionBody = DefinitionBody()
    interval: str = ""
    timeout: str = ""
    exposed_port: int = 0
    service_name: str = ""
    service_tags: tuple[str, ...] = ()

    misplaced_fields: ClassVar[Mapping[str, str]] = dict.fromkeys(
        (name.replace("_", "") for name in ("args", *DefinitionBody.__struct_fields__) if name not in _SHARED_FIELDS),
        "move it into the check's Definition",
    )

    def row(self, node: str) -> Check:
        """Return the catalog row. Raises BadRequest."""
        check_id = self.check_id or self.name
        if not check_id:
            raise BadRequest("Must provide CheckID or Name of a check")
        if self.status and self.status not in STATUSES:
            raise BadRequest(f"Invalid check status: {self.status[:40]!r}")
        return from_fields_of(
            Check,
            self,
            node=self.node or node,
            check_id=check_id,
            status=self.status or "critical",
            type=self.type or self.definition.type(),
            definition=self.definition.stored(),
            **_SERVER_MANAGED_FIELDS,
        )


_SERVER_MANAGED_FIELDS = {"service_name": "", "service_tags": (), "create_index": 0, "modify_index": 0}


class LocalityBody(Wire, frozen=True):
    """A node's ``Locality``. It is stored in the node's metadata, like the zone of an agent."""

    region: str = ""
    zone: str = ""

    def added_to(self, meta: dict[str, str]) -> dict[str, str]:
        """Return node metadata with the region and zone. The metadata's own values take precedence."""
        provided = {key: value for key, value in (("region", self.region), ("zone", self.zone)) if value}
        for key, value in provided.items():
            if meta.get(key, value) != value:
                warn(f"Locality.{key.capitalize()} has no effect: the node's metadata sets a different {key}")
        return provided | meta


class NodeBody(IndexedBody, frozen=True):
    """A node without its metadata."""

    node: Name = ""
    id: Name = ""
    address: Address = ""
    datacenter: Name = ""
    tagged_addresses: dict[str, TaggedAddress] = {}
    locality: LocalityBody | None = None

    def row(self, ctx: Context, meta: dict[str, str]) -> Node:
        """Return the catalog row. Raises HttpError."""
        require_datacenter(self.datacenter, ctx.datacenter)
        if self.id:
            uuid_of(self.id, "Bad node ID")
        if self.locality is not None:
            meta = self.locality.added_to(meta)
        return Node(self.node, self.address, self.id, ctx.datacenter, self.tagged_addresses, meta)


class Registration(NodeBody, frozen=True):
    """``PUT /v1/catalog/register``."""

    node_meta: dict[str, str] = {}
    service: ServiceBody | None = None
    check: CheckBody | None = None
    checks: tuple[CheckBody, ...] = ()
    skip_node_update: bool = False

    misplaced_fields: ClassVar[Mapping[str, str]] = {"meta": "use NodeMeta instead"}


class Deregistration(Wire, frozen=True):
    """``PUT /v1/catalog/deregister``."""

    node: Name = ""
    service_id: Name = ""
    check_id: Name = ""
    datacenter: Name = ""
    address: str = ""
    """Ignored, as in Consul. Old clients send it."""


def check_datacenter(ctx: Context, provided: str) -> None:
    """Raise OtherDatacenter if a body names another datacenter, so that the request runs there."""
    if provided and provided.lower() != ctx.datacenter.lower():
        raise OtherDatacenter(provided, ctx.datacenter)


def registration(ctx: Context, body: Registration) -> commands.CatalogRegister:
    """Return the command of a registration. Raises HttpError."""
    check_datacenter(ctx, body.datacenter)
    if not body.node or not (body.address or body.skip_node_update):
        raise BadRequest("Must provide node and address")
    node = body.row(ctx, body.node_meta)
    service = None
    if body.service is not None and body.service != _NO_SERVICE:
        if not body.service.service:
            raise BadRequest("Must provide service name (Service.Service) when service is provided")
        service = body.service.row(ctx, body.node)
    checks = ((body.check,) if body.check is not None else ()) + body.checks
    return commands.CatalogRegister(
        node=node,
        service=service,
        checks=tuple([check.row(body.node) for check in checks]),
        skip_node_update=body.skip_node_update,
        external=True,
    )
