"""``lictor gateway``: runs an ingress, terminating or mesh gateway."""

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple, cast

from cli.api.client import API_FLAGS, Api
from cli.api.connection import GATEWAY_NAME, token_file_of
from cli.commands.connect.forward_proxy import FORWARD_PROXY_FLAGS, forward_proxy_from_args
from cli.commands.connect.gateway_bootstrap import read_bootstrap, render_bootstrap
from cli.commands.connect.host_token import with_host_token
from cli.commands.connect.mesh_gateway import (
    EXPOSE_SERVERS_NOTE,
    MeshAddresses,
    gateway_address,
    listen_addresses,
    parse_binds,
    with_addresses,
)
from cli.commands.connect.serving import SERVING_FLAGS, apply_log_format, serving_options
from cli.commands.connect.startup import retrying_api
from cli.errors import CliError, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag, port
from cli.terminal.output import echo, json_for_stdout, note
from node.api.client.client import ApiClient
from node.host.process_state.status import GATEWAY
from node.processes.sidecar.app_checks import register_check
from node.processes.sidecar.record import record_start
from node.processes.sidecar.registered import fetch_registration, fetch_sidecar, preserved_fields
from node.processes.sidecar.startup import fetch_startup, is_temporary, note_cached, with_short_timeout
from proxy.logs.serving_output import serving_output
from raftstate.model.rows.catalog import (
    ALL_GATEWAYS,
    KIND_API_GATEWAY,
    KIND_INGRESS_GATEWAY,
    KIND_MESH_GATEWAY,
    KIND_TERMINATING_GATEWAY,
)
from raftstate.model.rows.mesh_gateway import HostPort
from raftstate.model.values.address import is_ip
lazy from node.api.client.results import AgentServiceRow
lazy from node.processes.sidecar.plan import SidecarPlan
lazy from node.processes.sidecar.ports import PortChoice, registered_ports
lazy from node.processes.sidecar.process import run_sidecar
lazy from node.processes.sidecar.public_address import PublicAddress, public_address

commands = Commands()

_IDENTITY_FLAGS = (
    Flag("name", "the gateway's name, instead of the NAME argument", "NAME"),
    Flag(
        "kind",
        "api, ingress, terminating or mesh (default: the kind of the configuration entry with its name)",
        "KIND",
    ),
    Flag("id", "this instance's id (default: the name)", "ID"),
    Flag("address", "address advertised to clients (default: the agent's address)", "ADDRESS"),
    Flag(
        "port",
        "port to register in the catalog; terminating and mesh gateways listen on it (mesh: default 8443)",
        "PORT",
        parse=port,
    ),
    Flag("wan-address", "mesh gateway: address advertised to other clusters (default: its own)", "HOST[:PORT]"),
)


@commands.add(
    "gateway",
    *_IDENTITY_FLAGS,
    Flag("bootstrap-file", "run the gateway that Nomad registered, from the task's envoy_bootstrap.json", "FILE"),
    Flag("bind-address", "IP address to listen on (default: all)", "IP"),
    *FORWARD_PROXY_FLAGS,
    *SERVING_FLAGS,
    *API_FLAGS,
    arguments="[NAME]",
    example="edge",
)
@serving_output()
def gateway(args: Args) -> int:
    """Run a mesh gateway, or the ingress or egress gateway that the configuration entry with its name describes."""
    apply_log_format(args)
    if args.given("bootstrap-file"):
        return _run_from_bootstrap(args)
    name = args.positional[0] if args.positional else args.text("name")
    kind_flag = args.text("kind")
    name = name or (KIND_MESH_GATEWAY if kind_flag == "mesh" else "")
    if not name:
        raise UsageError("lictor gateway: NAME is required; use the name of the gateway's configuration entry")
    if kind_flag and kind_flag not in _KINDS:
        raise UsageError(f"lictor gateway: -kind {kind_flag}: must be one of {', '.join(_KINDS)}")
    address = Address(args.text("address"), args.number("port"), args.text("bind-address"))
    args = args.with_defaults({GATEWAY_NAME: name})
    return run_gateway(args, name, args.text("id") or name, address, kind=_KINDS.get(kind_flag, ""))


def _run_from_bootstrap(args: Args) -> int:
    args.reject(
        _IDENTITY_FLAGS, "cannot be used with -bootstrap-file, which runs a gateway that is already registered"
    )
    if args.positional:
        raise UsageError("lictor gateway: omit NAME, because -bootstrap-file names the gateway")
    bootstrap = read_bootstrap(args.text("bootstrap-file"))
    address = Address("", 0, args.text("bind-address") or bootstrap.bind_host, bootstrap.bind_port)
    return run_gateway(bootstrap.applied_to(args), "", bootstrap.id, address, kind=bootstrap.kind, registers=False)


def _resolve_kind(api: ApiClient, name: str, last_kind: str) -> str:
    """Return the kind of the configuration entry with this name.

    Without one, a gateway that last ran as a mesh gateway stays one, and any other is an API gateway.
    ``last_kind`` is the kind from the gateway's last run, used while no server is reachable.
    """
    client = with_short_timeout(api) if last_kind else api
    try:
        for kind in (KIND_API_GATEWAY, KIND_INGRESS_GATEWAY, KIND_TERMINATING_GATEWAY):
            if client.config.entry(kind, name).find() is not None:
                return kind
    except UserFacingError as error:
        if not (last_kind and is_temporary(error)):
            raise
        note_cached(f"the kind {last_kind}")
        return last_kind
    return KIND_MESH_GATEWAY if last_kind == KIND_MESH_GATEWAY else KIND_API_GATEWAY


class Address(NamedTuple):
    """A gateway's registered address and port, and its bind address (empty for all)."""

    host: str
    port: int
    bind_host: str
    bind_port: int = 0
    """The port on which a terminating gateway listens; 0 for the registered one."""
    mesh_binds: Mapping[str, HostPort] = {}
    """The addresses on which a mesh gateway listens, by name, instead of ``bind_host``."""


def run_gateway(
    args: Args,
    name: str,
    instance: str,
    address: Address,
    deregister_after: str = "",
    kind: str = "",
    *,
    registers: bool = True,
) -> int:
    """Register a gateway instance and run it.

    If ``kind`` is empty, the kind of the gateway's configuration entry is used. If ``registers`` is false, the
    instance must already be registered, and stays registered on exit.
    """
    args = with_host_token(args, instance, lambda reader: name)
    api = retrying_api(args)
    serving = serving_options(args, "lictor gateway")
    registration = fetch_registration(api, instance)
    if registration is not None and registration.get("Kind") not in ALL_GATEWAYS:
        raise CliError(f"{instance} is already registered as another service: give the gateway another -id")
    if not registers:
        if registration is None:
            raise CliError(f"the agent has no gateway {instance}: register it first, or add -register")
        name = str(registration["Service"])
    startup = fetch_startup(api, name, instance)
    record_start(startup, GATEWAY + instance, token_file_of(args))
    registered_kind = registration.get("Kind", "") if registration else ""
    kind = kind or _resolve_kind(api, name, startup.gateway_kind or registered_kind)
    if kind != KIND_TERMINATING_GATEWAY:
        args.reject(FORWARD_PROXY_FLAGS, f"only for terminating gateways, and {name} is of kind {kind}")
    elif (forward_proxy := forward_proxy_from_args(args)) is not None:
        serving = replace(serving, forward_proxy=forward_proxy)
        echo(f"Connecting to external services through the forward proxy {forward_proxy}")
    is_mesh = kind == KIND_MESH_GATEWAY
    _check_mesh_flags(args, name, kind)
    if registers:
        definition: dict[str, Any] = {"Name": name, "ID": instance, "Kind": kind}
        overrides = {key: value for key, value in (("Address", address.host), ("Port", address.port)) if value}
        existing = {
            key: registration[key]
            for key in ("Address", "Port")
            if registration is not None and registration.get(key)
        }
        definition = {**preserved_fields(registration), **existing, **definition, **overrides}
        if is_mesh:
            definition = with_addresses(definition, registration, _mesh_addresses(args, address))
        api.agent.register_service(definition)
        echo(f"Registered gateway: {name} ({instance})")
    register_check(api, instance, deregister_after)
    config: dict[str, Any] = {"bind_address": address.bind_host} if address.bind_host else {}
    public = PublicAddress()
    if kind == KIND_TERMINATING_GATEWAY:  # callers' sidecars connect to it
        config |= {"bind_port": address.bind_port} if address.bind_port else {}
        row = api.agent.service(instance).send()
        host = row.json()["Address"]
        number = row.json()["Port"]
        public = public_address(config, host, number, row.headers.get("X-Lictor-Node-Address", ""))
    elif is_mesh:
        row = api.agent.service(instance).send()
        given = MeshAddresses(binds=_mesh_addresses(args, address).binds)
        listed = row.json() if registers else cast("AgentServiceRow", with_addresses(row.json(), row.json(), given))
        addresses = listen_addresses(listed, row.headers.get("X-Lictor-Node-Address", ""))
        serving = replace(serving, mesh_gateway_addresses=addresses)
        config = {}
    plan = SidecarPlan(
        service=name,
        service_id=instance,
        app_port=0,
        config=config,
        public=public,
        ports=PortChoice(
            startup.reserved_ports,
            registered_ports(fetch_sidecar(api, instance)),
            ephemeral_public=kind != KIND_TERMINATING_GATEWAY,
        ),
        serving=serving,
        workers=args.number("workers", 1),
        drain_s=args.seconds("drain", 5.0),
        wait_s=api.retry_for_s,
        deregister_app=registers,
        gateway=kind,
        has_ttl_check=True,
    )
    return run_sidecar(plan, Api.of(args), verbose=args.boolean("verbose"))


def _check_mesh_flags(args: Args, name: str, kind: str) -> None:
    if kind != KIND_MESH_GATEWAY:
        if flag := next((flag for flag in ("wan-address", "expose-servers") if args.given(flag)), ""):
            raise UsageError(f"-{flag} is only for mesh gateways, and {name} is of kind {kind}")
    elif args.number("workers", 1) > 1:
        raise UsageError("-workers: a mesh gateway has one process; run several gateways, each with its own -id")
    elif unused := [f"-{flag}" for flag in ("access-log", "otlp-endpoint") if args.given(flag)]:
        note(f"A mesh gateway does not see requests; ignoring {', '.join(unused)}")


def _mesh_addresses(args: Args, address: Address) -> MeshAddresses:
    if address.bind_host and not is_ip(address.bind_host):
        raise UsageError(f"-bind-address {address.bind_host!r}: expected an IP address")
    wan = gateway_address(args.text("wan-address"), "-wan-address") if args.given("wan-address") else None
    return MeshAddresses(wan, {"default": (address.bind_host, 0)} if address.bind_host else address.mesh_binds)


_KINDS = {
    "api": KIND_API_GATEWAY,
    "ingress": KIND_INGRESS_GATEWAY,
    "terminating": KIND_TERMINATING_GATEWAY,
    "mesh": KIND_MESH_GATEWAY,
}

_SIDECAR_ONLY_FLAGS = ("sidecar-for", "upstreams", "protocol", "public-addr", "public-port")
_ENVOY_ONLY_FLAGS = (
    "envoy-binary", "admin-bind", "admin-access-log-path", "grpc-addr", "grpc-ca-file", "grpc-ca-path",
    "prometheus-scrape-path", "prometheus-backend-port", "prometheus-ca-file", "prometheus-ca-path",
    "prometheus-cert-file", "prometheus-key-file",
)  # fmt: skip
"""Flags that apply only to Envoy."""


_NO_ENVOY = (
    ". Envoy cannot run a gateway of Lictor. In place of both commands, run only this one with -register, and omit "
    "-bootstrap"
)


def gateway_as_consul(args: Args, kind: str | None = None) -> int:
    """Run a gateway from ``consul connect envoy -gateway`` flags, ignoring those for Envoy. ``kind`` is set for a
    gateway that is already registered.
    """
    kind_flag = args.text("gateway") or ("mesh" if args.boolean("mesh-gateway") else "")
    kind = kind or _KINDS.get(kind_flag)
    if kind is None:
        raise UsageError(f"lictor connect envoy: -gateway {kind_flag}: must be api, ingress, terminating or mesh")
    if sidecar_flag := next((name for name in _SIDECAR_ONLY_FLAGS if args.given(name)), ""):
        raise UsageError(f"lictor connect envoy: -{sidecar_flag} applies only to sidecars, not to gateways")
    name = args.text("service") or kind
    proxy_id = args.text("proxy-id") or os.environ.get("CONNECT_PROXY_ID", "")
    unused = [f"-{flag}" for flag in _ENVOY_ONLY_FLAGS if args.given(flag)]
    if (unused or args.rest) and not args.boolean("bootstrap"):
        note(f"Lictor's gateway does not use Envoy; ignoring {', '.join((*unused, *args.rest))}")
    if not (proxy_id or args.boolean("register")):
        advice = _NO_ENVOY if args.boolean("bootstrap") else ""
        proxy_id = _registered_gateway(Api.of(args), kind, advice)
    if args.boolean("bootstrap"):
        if args.boolean("register"):
            raise UsageError(f"lictor connect envoy: only a registered gateway has a bootstrap{_NO_ENVOY}")
        print(json_for_stdout(render_bootstrap(Api.of(args), proxy_id, kind)))
        return 0
    if args.boolean("expose-servers") and kind == KIND_MESH_GATEWAY:
        note(EXPOSE_SERVERS_NOTE)
    host, number = gateway_address(args.text("address"), "-address")
    binds = parse_binds(args.texts("bind-address"))
    bind_hosts = {bind_host for bind_host, _ in binds.values()}
    if kind == KIND_MESH_GATEWAY:
        address = Address(host, number, "", mesh_binds=binds)
    elif len(bind_hosts) > 1:
        raise UsageError("lictor connect envoy: -bind-address must be NAME=IP:PORT, with one IP for all listeners")
    else:
        address = Address(host, number, next(iter(bind_hosts), ""))
    deregister_after = args.text("deregister-after-critical")
    return run_gateway(
        args, name, proxy_id or name, address, deregister_after, kind, registers=args.boolean("register")
    )


def _registered_gateway(api: ApiClient, kind: str, advice: str) -> str:
    """Return the ID of the agent's only gateway of a kind, as Consul does. Raises UsageError."""
    ids = [id for id, service in api.agent.services().fetch().items() if service.get("Kind") == kind]
    if len(ids) != 1:
        found = f"several of kind {kind}: {', '.join(ids)}" if ids else f"none of kind {kind}"
        raise UsageError(
            f"lictor connect envoy: -gateway needs -register or -proxy-id, because the agent has {found}{advice}"
        )
    return str(ids[0])
