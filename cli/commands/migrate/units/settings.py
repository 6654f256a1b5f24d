"""How a Consul agent's configuration must change for the package's units. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from node.config.consul.keys import OLD_NAMES
from node.config.consul.merge import merge

Config = dict[str, Any]
PORT_OFFSET = 10
"""Lictor's servers use Consul's RPC and Serf LAN ports plus this. They keep that RPC port after the migration."""
CREDENTIALS = Path("/run/lictor-credentials")
LOGS = Path("/var/log/lictor")
_TLS_FILES = ("ca_file", "ca_path", "cert_file", "key_file")
_FIRST_TOKEN = "acl.tokens.initial_management"  # noqa: S105 - a key
_FOR_LOCAL_PROGRAMS = ("service", "services", "check", "checks", "watches", "addresses", "client_addr", "ports")
_NOT_BESIDE_CONSUL = (
    *_FOR_LOCAL_PROGRAMS,
    *("bootstrap", "retry_join", "start_join", "leave_on_terminate", "config_entries"),
)


def nested(key: str, value: Any) -> Config:
    """Return a configuration that has one key, such as ``ports.http``."""
    name, has_more, rest = key.partition(".")
    return {name: nested(rest, value) if has_more else value}


def _leaves(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, Mapping):
            yield from _leaves(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def tls_files(config: Config) -> dict[str, str]:
    """Return the certificates and keys, by their configuration key as it is spelled there."""
    named = {key: OLD_NAMES.get(key, key) for key, value in _leaves(config) if value}
    keys = {key for key, name in named.items() if name.startswith("tls.") and name.endswith(_TLS_FILES)}
    return {key: str(value) for key, value in _leaves(config) if key in keys}


def credential_name(key: str) -> str:
    """Return the name of one of `tls_files` in ``/etc/lictor/credentials``."""
    return f"consul.{key}.pem"


def for_package(config: Config, data_dir: Path) -> Config:
    """Return the overrides that let the user ``lictor`` run this configuration in the unit's sandbox."""
    parts: list[Config] = [{"data_dir": str(data_dir)}]
    parts += [nested(key, str(CREDENTIALS / credential_name(key))) for key in tls_files(config)]
    for key, value in _leaves(config):
        if key == "log_file" and value:
            parts.append({key: str(LOGS / "agent.log")})
        elif OLD_NAMES.get(key, key) in ("pid_file", _FIRST_TOKEN):  # that token is copied like any other
            parts.append(nested(key, ""))
    return merge(parts)


def beside_consul(config: Config, join_port: int, peers: Sequence[str], token: str) -> Config:
    """Return a server's configuration until the handover: no services, and no port that Consul's server has."""
    kept = {key: value for key, value in config.items() if key not in _NOT_BESIDE_CONSUL}
    closed = dict.fromkeys(("http", "https", "dns", "grpc", "grpc_tls", "serf_wan"), -1)
    ports = closed | {"server": config["ports"]["server"], "serf_lan": join_port}
    spelling = next((key for key, _ in _leaves(config) if OLD_NAMES.get(key, key) == _FIRST_TOKEN), _FIRST_TOKEN)
    own = {"ports": ports, "bootstrap_expect": len(peers), "retry_join": list(peers)}
    return merge([kept, own, nested(spelling, token) if token else {}])


def copy_names(files: Sequence[Path], config_format: str) -> list[str]:
    """Return names with which one directory has these files in the same order."""
    suffix = f".{config_format}" if config_format else ""
    names = [file.name if file.name.endswith(suffix) else file.name + suffix for file in files]
    if names == sorted(set(names)):
        return names
    return [f"{number:03}-{name}" for number, name in enumerate(names)]
