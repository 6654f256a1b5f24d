"""The definition of a service that ``lictor services add`` registers: the current one or a file, plus the flags."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from cli.commands.catalog.services import read_definitions
from cli.errors import UsageError
from cli.terminal.flags import Args
from node.agent.store import AgentStore, SavedService
from node.config.definitions.files import from_file
from node.config.definitions.proxy import ProxyDefinition, UpstreamDefinition
from node.config.definitions.services_and_checks import CheckDefinition, ConnectDefinition, ServiceDefinition
from node.config.input.consul_json import convert
from node.config.state_ownership import states_in
from node.host.directory import HostDirectory
from node.processes.sidecar.app_checks import app_check
from raftstate.model.rows.app_check import APP_CHECK
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
from raftstate.model.rows.ports import default_port
from raftstate.model.values.address import LOOPBACK, host_port
from raftstate.model.values.durations import format_duration
lazy from node.api.client.results import UpstreamRow

CHECK_KINDS = ("http", "grpc", "tcp")
CHECK_INTERVAL_S = 10.0
_INHERITED = ("tags", "meta", "weights", "locality", "address")
"""The fields that a sidecar takes from its app, unless it sets them."""


@dataclass
class Definition:
    """An instance and its sidecar, in the parts that flags change."""

    app: ServiceDefinition
    checks: dict[str, CheckDefinition]
    sidecar: ServiceDefinition
    proxy: ProxyDefinition

    @classmethod
    def of(cls, app: ServiceDefinition) -> Definition:
        """Split a definition. It gets a sidecar if it has none."""
        sidecar = (app.connect or ConnectDefinition()).sidecar_service or ServiceDefinition()
        checks = {check.check_id: check for check in app.all_checks()}
        return cls(app, checks, sidecar, sidecar.proxy or ProxyDefinition())

    @property
    def app_port(self) -> int:
        """The app's default port; 0 if it accepts no connections."""
        return self.app.port or default_port(self.app.ports)

    @property
    def app_host(self) -> str:
        """The address at which the sidecar and the checks reach the app."""
        return self.proxy.local_service_address or LOOPBACK

    def upstreams(self) -> list[UpstreamRow]:
        """Return the upstreams in the API's format."""
        return [_as_json(upstream) for upstream in self.proxy.upstreams]

    def registration(self, sidecar_port: int) -> Any:
        """Return the request that registers it."""
        connect = ConnectDefinition(sidecar_service=replace(self.sidecar, port=sidecar_port, proxy=self.proxy))
        return _as_json(replace(self.app, check=None, checks=tuple(self.checks.values()), connect=connect))


def _stored_services(directory: Path) -> dict[str, SavedService]:
    """Return the services that this host's agent has stored, by ID."""
    stores = [AgentStore(state / "agent") for state in states_in(HostDirectory(directory).states)]
    return {item.service.service_id(): item for store in stores for item in store.load()[0]}


def effective_definition(directory: Path, instance: str) -> object:
    """Return an instance and its sidecar in a form that is equal for equivalent registrations."""
    saved = _stored_services(directory)
    app = saved.get(instance)
    sidecar = saved.get(instance + SIDECAR_SUFFIX)
    if app is None or sidecar is None:
        return None
    return replace(app.service, connect=None), app.checks, app.token, sidecar.service


def current_definition(directory: Path, name: str, instance: str) -> Definition:
    """Return an instance as this host's agent has stored it, or a new one. The API omits the checks' settings."""
    saved = _stored_services(directory)
    if instance not in saved:
        return Definition.of(ServiceDefinition(name=name, id=instance))
    app = replace(saved[instance].service, name=name, id=instance, checks=saved[instance].checks)
    _require_app(app)
    if (sidecar := saved.get(instance + SIDECAR_SUFFIX)) is not None:
        app = replace(app, connect=ConnectDefinition(sidecar_service=_own_settings(sidecar.service, app)))
    return Definition.of(app)


def _own_settings(sidecar: ServiceDefinition, app: ServiceDefinition) -> ServiceDefinition:
    """Return a registered sidecar without what the agent derives from its app."""
    empty = ServiceDefinition()
    derived = {name: getattr(empty, name) for name in _INHERITED if getattr(sidecar, name) == getattr(app, name)}
    return replace(sidecar, id="", name="", kind="", **derived)


def definitions_in_file(path: str) -> Iterator[Definition]:
    """Yield the services in a file in Consul's format. Raises UserFacingError."""
    for row in read_definitions(path):
        body, token = from_file(row, ServiceDefinition)
        if token:
            raise UsageError(f"{path}: remove the token, because each service gets this host's token for it")
        try:
            app = convert(body, ServiceDefinition)
        except ValueError as error:
            raise UsageError(f"{path}: {error}") from None
        _require_app(app)
        yield Definition.of(app)


def _require_app(app: ServiceDefinition) -> None:
    if app.kind or (app.connect is not None and app.connect.native):
        raise UsageError(f"{app.service_id()} is a proxy or is Connect-native, so use `lictor services register`")


def apply_flags(definition: Definition, args: Args) -> None:
    """Change the parts of a definition that the flags name. Raises UsageError."""
    if args.given("port") and args.number("port") != definition.app_port:
        _move_port(definition, args.number("port"))
    if args.given("tag"):
        definition.app = replace(definition.app, tags=tuple(filter(None, args.texts("tag"))))
    if args.given("meta"):
        meta = definition.app.meta | args.pairs("meta")
        removed = {key for key, value in args.pairs("meta").items() if not value}
        definition.app = replace(definition.app, meta={key: meta[key] for key in meta if key not in removed})
    if args.given("upstream"):
        given = (convert(item, UpstreamDefinition) for item in args.value("upstream") if item)
        upstreams = tuple(_with_settings(upstream, definition.proxy) for upstream in given)
        definition.proxy = replace(definition.proxy, upstreams=upstreams)
    _add_default_check(definition)
    for kind in CHECK_KINDS:
        if args.given(f"check-{kind}"):
            _set_check(definition, kind, args.text(f"check-{kind}"))
    if args.given("check-interval"):
        _set_interval(definition, args.seconds("check-interval", CHECK_INTERVAL_S))


def _with_settings(upstream: UpstreamDefinition, proxy: ProxyDefinition) -> UpstreamDefinition:
    """Return an upstream with the settings that it already has."""
    same = [item for item in proxy.upstreams if _destination(item) == _destination(upstream)]
    same.sort(key=lambda item: item.local_bind_port != upstream.local_bind_port)
    return replace(same[0], local_bind_port=upstream.local_bind_port) if same else upstream


def _destination(upstream: UpstreamDefinition) -> tuple[str, str, str]:
    return upstream.destination_name, upstream.datacenter, upstream.destination_peer


def _move_port(definition: Definition, port: int) -> None:
    """Change the app's port. The checks of the old port follow it."""
    hosts = "|".join(map(re.escape, (definition.app_host, "localhost")))
    old = re.compile(rf"^((?:\w+://)?\[?(?:{hosts})]?):{definition.app_port}\b")
    for id, check in list(definition.checks.items()):
        kind = check.type()
        if kind not in CHECK_KINDS or not old.match(target := getattr(check, kind)):
            continue
        if port:
            definition.checks[id] = replace(check, **{kind: old.sub(rf"\1:{port}", target)})
        else:
            del definition.checks[id]
    definition.app = replace(definition.app, port=port, ports=msgspec.UNSET)
    definition.proxy = replace(definition.proxy, local_service_port=0, local_service_ports=msgspec.UNSET)


def _add_default_check(definition: Definition) -> None:
    """Check that the app listens, unless it has other checks."""
    if definition.app_port and not definition.checks:
        id = f"service:{definition.app.service_id()}"
        check = app_check(definition.app_host, definition.proxy.local_service_port or definition.app_port)
        definition.checks[id] = convert({**check, "CheckID": id}, CheckDefinition)


def _set_check(definition: Definition, kind: str, target: str) -> None:
    """Add or change the app's check of one kind. An empty target removes it."""
    existing = [check for check in definition.checks.values() if check.type() == kind and check.name != APP_CHECK]
    if len(existing) > 1:
        raise UsageError(f"{definition.app.name} has several {kind} checks: change them in a definition file")
    id = existing[0].check_id if existing else f"service:{definition.app.service_id()}:{kind}"
    check = definition.checks.pop(id, CheckDefinition(id, f"{kind.upper()} check", interval=CHECK_INTERVAL_S))
    if target:
        definition.checks[id] = replace(check, **{kind: _full_target(definition, kind, target)})
    _add_default_check(definition)


def _full_target(definition: Definition, kind: str, target: str) -> str:
    """Complete a path with the app's address."""
    if kind == "tcp" or not target.startswith("/"):
        return target
    if not definition.app_port:
        raise UsageError(f"lictor services add: -check-{kind} {target} needs -port, or a complete address")
    address = host_port(definition.app_host, definition.app_port)
    return f"http://{address}{target}" if kind == "http" else address + target.removesuffix("/")


def _set_interval(definition: Definition, interval_s: float) -> None:
    periodic = {id: check for id, check in definition.checks.items() if check.interval}
    if not periodic:
        raise UsageError("lictor services add: -check-interval needs -port or a check")
    definition.checks |= {id: replace(check, interval=interval_s) for id, check in periodic.items()}


def _as_json(value: Any) -> Any:
    """Return a definition as the API accepts it: without default values, and with durations as text."""
    if isinstance(value, tuple):
        return [_as_json(item) for item in value]
    if isinstance(value, float):
        return format_duration(value)
    if not isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value)
    changed = [field for field in msgspec.structs.fields(value) if getattr(value, field.name) != field.default]
    return {field.encode_name: _as_json(getattr(value, field.name)) for field in changed}
