"""The bootstrap file of a gateway that is already registered, for example by Nomad.

Before it starts a gateway's task, Nomad runs ``consul connect envoy -gateway KIND -proxy-id ID -bootstrap`` and saves
the output. The task then runs ``lictor gateway -bootstrap-file``, which finds its registration, its agent and its ACL
token there.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from cli.api.host_defaults import agent_address, is_host_agent
from cli.errors import CliError
from cli.terminal.flags import Args
from cli.terminal.output import note
from node.api.client.client import ApiClient
from node.host.pipes import rereadable
from node.processes.sidecar.registered import fetch_registration
from raftstate.model.rows.catalog import KIND_MESH_GATEWAY
from raftstate.model.values.address import is_ip

BIND_ADDRESSES = "envoy_gateway_bind_addresses"
NO_DEFAULT_BIND = "envoy_gateway_no_default_bind"
_SET_BY_NOMAD = (BIND_ADDRESSES, NO_DEFAULT_BIND, "envoy_gateway_bind_tagged_addresses", "connect_timeout_ms")


class GatewayBootstrap(msgspec.Struct, frozen=True):
    """What a gateway needs to start."""

    id: str
    kind: str
    connection: dict[str, str]
    """The flags with which it reaches its agent, including the ACL token."""
    bind_host: str = ""
    bind_port: int = 0
    """The port on which a terminating gateway listens; 0 for the registered one."""

    def applied_to(self, args: Args) -> Args:
        """Return the arguments with any missing connection flags added."""
        flags = dict(self.connection)
        if args.given("token-file"):
            flags.pop("token", None)
        return args.with_defaults(flags)


class _File(msgspec.Struct):
    gateway: GatewayBootstrap = msgspec.field(name="run_lictor_gateway_with_this_bootstrap_file_instead_of_envoy")


_INSTEAD_OF_ENVOY = (
    "Envoy cannot run this gateway. Run this instead: lictor gateway -bootstrap-file THIS_FILE. In a Nomad job, give "
    "sidecar_task the driver raw_exec, the command lictor, and the args gateway, -bootstrap-file and "
    "${NOMAD_SECRETS_DIR}/envoy_bootstrap.json"
)
"""Also the name of the file's first field, which Envoy quotes when it exits."""


def render_bootstrap(api: ApiClient, instance: str, kind: str) -> str:
    """Return the file for a registered gateway. Raises UserFacingError."""
    row = fetch_registration(api, instance)
    if row is None or row.get("Kind") != kind:
        raise CliError(f"the agent has no {kind} with the id {instance}: register it first")
    config = (row.get("Proxy") or {}).get("Config") or {}
    if unused := sorted(config.keys() - _SET_BY_NOMAD):
        note(f"Lictor's gateway does not use Envoy; ignoring {', '.join(unused)} in Proxy.Config")
    connection = {
        "http-addr": agent_address() if is_host_agent(api.address) else api.address,
        "token": api.token,
        "ca-file": api.tls.ca_file,
        "ca-path": api.tls.ca_path,
        "client-cert": api.tls.cert_file,
        "client-key": api.tls.key_file,
        "tls-server-name": api.tls.server_name,
    }
    flags = {flag: text for flag, text in connection.items() if text}
    if kind == KIND_MESH_GATEWAY:  # it reads its addresses from the registration
        gateway = GatewayBootstrap(instance, kind, flags)
    else:
        gateway = GatewayBootstrap(instance, kind, flags, *_bind_address(instance, config))
    note(_INSTEAD_OF_ENVOY)
    content = {_INSTEAD_OF_ENVOY: True, **msgspec.to_builtins(_File(gateway))}
    return msgspec.json.format(msgspec.json.encode(content)).decode()


def read_bootstrap(path: str) -> GatewayBootstrap:
    """Read a file that :func:`render_bootstrap` made. Raises UserFacingError."""
    try:
        return msgspec.json.decode(rereadable(path).read_bytes(), type=_File).gateway
    except OSError as error:
        raise CliError(f"-bootstrap-file {path} cannot be read: {error.strerror}") from None
    except ValueError:
        raise CliError(
            f"-bootstrap-file {path} is not the output of lictor connect envoy -gateway KIND -bootstrap."
            " With Nomad, the command consul on its PATH must be Lictor"
        ) from None


class _BindAddress(msgspec.Struct, rename="pascal"):
    address: str
    port: int = 0


def configured_binds(instance: str, config: Mapping[str, Any]) -> list[tuple[str, int]]:
    """Return the IP addresses and ports in a gateway's ``Proxy.Config``. Raises UserFacingError."""
    problem = f"{BIND_ADDRESSES} of {instance} must have an IP address in every Address"
    try:
        binds = msgspec.convert(config.get(BIND_ADDRESSES) or {}, dict[str, _BindAddress])
    except msgspec.ValidationError as error:
        raise CliError(f"{problem}: {error}") from None
    if not all(is_ip(bind.address) for bind in binds.values()):
        raise CliError(problem)
    return [(bind.address, max(bind.port, 0)) for bind in binds.values()]  # Nomad sets -1 for a named port


def _bind_address(instance: str, config: Mapping[str, Any]) -> tuple[str, int]:
    """Return the only IP address and the first port in a gateway's ``Proxy.Config``. They default to "" and 0."""
    binds = configured_binds(instance, config)
    if len({host for host, _ in binds}) > 1:
        raise CliError(f"{BIND_ADDRESSES} of {instance} must have the same IP address in every Address")
    return binds[0] if binds else ("", 0)
