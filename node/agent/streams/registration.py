"""Builds the registration of a sidecar that opens its stream."""

import hashlib
import shlex

import msgspec
from msgspec.structs import replace

from node.agent.local import LocalService, LocalState, SidecarOrigin
from node.agent.streams.connected import ConnectedSidecars, for_instance
from node.agent.streams.health import stream_check_id
from node.config.definitions.services_and_checks import BadDefinition, CheckDefinition, ServiceDefinition
from node.errors import NodeError
from raftstate.model.proxy.expose import Expose
from raftstate.model.rows.catalog import (
    ALIAS_CHECK_SUFFIX,
    KIND_CONNECT_PROXY,
    PASSING,
    SIDECAR_SUFFIX,
    STREAM_CHECK,
)
from raftstate.model.rows.ports import default_port


class UnknownTarget(NodeError):
    """The sidecar's service is not registered with this agent."""

    http_status = 404


class SidecarDefinitions:
    """Builds a sidecar's registration from its own definition, the existing registration and its app's."""

    def __init__(self, local: LocalState, connected: ConnectedSidecars) -> None:
        self._local = local
        self._connected = connected

    def latest(self, definition: ServiceDefinition) -> tuple[ServiceDefinition, SidecarOrigin]:
        """Return the registration to use when a sidecar opens its stream.

        This is normally the definition that the sidecar sends. If the sidecar sent the same definition before, and
        someone has overridden it since, the override is kept.
        """
        digest = hashlib.sha256(msgspec.json.encode(definition)).hexdigest()
        registered = self._local.services.get(definition.service_id())
        if registered is None or registered.origin.digest != digest or registered.definition.proxy is None:
            return definition, SidecarOrigin(
                digest, declared=registered is not None and registered.origin.is_declared
            )
        if registered.origin.overridden:
            return registered.definition, registered.origin
        # The app's port may have changed since the sidecar process started.
        port = registered.definition.proxy.local_service_port
        if definition.tags:  # it may have read overridden tags, which have changed since
            definition = replace(definition, tags=registered.definition.tags)
        return _with_app_port(definition, port), registered.origin

    def complete(self, definition: ServiceDefinition, *, note: str = "") -> ServiceDefinition:
        """Return the registration with its kind and two checks: the stream check, and an alias check for the app."""
        sidecar_id = definition.service_id()
        proxy = definition.proxy
        if proxy is None or not proxy.destination_service_id:
            raise BadDefinition("Proxy.DestinationServiceID must be set to the ID of the sidecar's service instance")
        target = proxy.destination_service_id
        if target not in self._local.services:
            raise UnknownTarget(
                f'unknown service ID: "{target}": the service of sidecar {sidecar_id} is not registered with this '
                f"agent; register it first: lictor services register -name NAME -id {shlex.quote(target)}"
            )
        if (existing := self._local.services.get(sidecar_id)) is not None and existing.row.kind != KIND_CONNECT_PROXY:
            raise BadDefinition(
                f"{sidecar_id} is already the ID of a service on this agent; give the sidecar another ID"
            )
        if existing is not None and existing.definition.proxy is not None and proxy.expose == Expose():
            # Only the Envoy command sends the registered paths back, so keep them here.
            proxy = msgspec.structs.replace(proxy, expose=existing.definition.proxy.expose)
        if existing is not None and existing.definition.proxy is not None:
            proxy = proxy.with_gateway_modes(existing.definition.proxy.gateway_modes())  # no sidecar sends them back
            ports = existing.definition.proxy.local_service_ports  # nor these
            if ports and not proxy.local_service_ports:
                proxy = replace(proxy, local_service_ports=ports, local_service_port=default_port(ports))
        app = self._local.services[target].row
        service = app.service
        if proxy.destination_service_name != service:
            raise BadDefinition(
                f"{target!r} is an instance of {service!r}, not of {proxy.destination_service_name!r}: "
                "correct Proxy.DestinationServiceName"
            )
        return msgspec.structs.replace(
            definition,
            kind=KIND_CONNECT_PROXY,
            proxy=proxy,
            check=None,
            checks=_checks(sidecar_id, target, note),
            connect=None,
            # As in Consul, the sidecar inherits these fields from the app, because subsets select by them.
            tags=_defined_tags(definition, self._local.services[target]),
            meta=definition.meta or {key: value for key, value in app.meta.items() if not key.startswith("consul-")},
            weights=definition.weights or app.weights,
            locality=definition.locality or app.locality,
        )

    def checks_of(self, sidecar_id: str) -> tuple[CheckDefinition, ...]:
        """Return a sidecar's checks, or an empty tuple if the sidecar is not connected."""
        sidecar = self._connected.get(sidecar_id)
        return () if sidecar is None else _checks(sidecar_id, sidecar.instance, sidecar.note)

    def updated_sidecar(self, instance: str, port_before: int) -> tuple[ServiceDefinition, SidecarOrigin] | None:
        """Return the updated registration of an instance's sidecar, without checks.

        Return None unless the sidecar registered itself and the fields that it inherits have changed.
        ``port_before`` is the app's previous port.
        """
        sidecar = for_instance(self._connected, instance)
        sidecar_id = sidecar.id if sidecar is not None else instance + SIDECAR_SUFFIX
        registered = self._local.services.get(sidecar_id)
        if registered is None or not registered.origin.digest or registered.definition.proxy is None:
            return None
        requested = sidecar.requested if sidecar is not None else registered.definition
        if registered.definition.proxy.local_service_port == port_before:
            requested = _with_app_port(requested, self._local.services[instance].row.port)
        try:
            updated = msgspec.structs.replace(self.complete(requested), checks=())
        except BadDefinition:
            return None  # the instance now belongs to another service, so this is not its sidecar
        if sidecar is not None:
            sidecar.requested = requested
        changed = updated.to_row(self._local.node) != registered.definition.to_row(self._local.node)
        return (updated, registered.origin) if changed else None


def _defined_tags(sidecar: ServiceDefinition, app: LocalService) -> tuple[str, ...]:
    """Return a sidecar's own tags, or else those of its app's definition, which the catalog may override.

    A process sends back the tags that it has read from its registration. Those are inherited if the app has them.
    """
    if sidecar.tags and sidecar.tags != app.row.tags:
        return sidecar.tags
    return app.definition.tags


def _with_app_port(definition: ServiceDefinition, port: int) -> ServiceDefinition:
    """Return a sidecar's registration with a different app port."""
    proxy = definition.proxy
    if proxy is None or proxy.local_service_port == port or proxy.local_service_ports:
        return definition
    return msgspec.structs.replace(definition, proxy=msgspec.structs.replace(proxy, local_service_port=port))


def _checks(sidecar_id: str, instance: str, notes: str) -> tuple[CheckDefinition, ...]:
    """Return the checks of a connected sidecar: the stream check, and an alias check for its app."""
    check_id = stream_check_id(sidecar_id)
    return (
        CheckDefinition(check_id=check_id, name=STREAM_CHECK, notes=notes, status=PASSING, sidecar=True),
        CheckDefinition(
            check_id=check_id + ALIAS_CHECK_SUFFIX,
            name=f"Connect Sidecar Aliasing {instance}",
            alias_service=instance,
        ),
    )
