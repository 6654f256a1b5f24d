"""``cluster.toml``: one file describes the whole cluster, and each node reads its own section."""

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

from msgspec.structs import replace

from node.config.declarations import TABLES
from node.config.reader import TableReader, is_domain, is_reserved
from node.config.settings import (
    ANY_ADDRESS,
    CLIENT,
    COMMAND_OVERHEAD_BYTES,
    RPC_PORT,
    SERVER,
    ClusterConfig,
    ConsulFallbackSettings,
    DnsSettings,
    Limits,
    Liveness,
    NodeConfig,
    RaftTimings,
    is_loopback,
    name_problem,
)
from node.config.toml_text import BadToml, parse_toml
from node.config.trusted_network import ADVICE
from node.config.workloads import Workloads, read_workloads
from node.errors import ConfigErrors
from node.host.pipes import base_directory
from node.host.text_files import NotText, read_text
from raftstate.model.values.address import host_port
lazy from node.config.auto_join.errors import AutoJoinError
lazy from node.config.auto_join.sources import is_source, parse_source

EMPTY: Mapping[str, str] = MappingProxyType({})
_IP_AND_PORT = re.compile(r"[0-9.]+(:[0-9]{1,5})?|[0-9a-fA-F:]+|\[[0-9a-fA-F:]+\](:[0-9]{1,5})?")


def load_config(path: str | Path, renamed: Mapping[str, str] = EMPTY) -> ClusterConfig:
    """Read and validate a file. Raises ConfigErrors with every error found. ``renamed``: see `ClusterConfig`."""
    return read_tables(load_tables(Path(path)), Path(path), renamed)


def load_tables(path: Path) -> dict[str, Any]:
    """Read a file's tables without validating them. Raises ConfigErrors."""
    return parse_tables(config_text(path), path)


def config_text(path: Path) -> str:
    """Return a file's text. Raises ConfigErrors."""
    try:
        return read_text(path)
    except OSError as error:
        advice = "mount its disk or restore the file; only for a new cluster, copy the sample cluster.toml"
        if not isinstance(error, FileNotFoundError):
            advice = "check its owner and mode. The systemd units cannot follow a link into /home or /root"
        raise ConfigErrors(str(path), [f"cannot be read: {error.strerror or error}; {advice}"]) from None
    except NotText as error:
        raise ConfigErrors(str(path), [str(error)]) from None


def parse_config(text: str, path: Path, renamed: Mapping[str, str] = EMPTY) -> ClusterConfig:
    """Parse the text of a file located at `path`; relative paths in it are resolved from there."""
    return read_tables(parse_tables(text, path), path, renamed)


def parse_tables(text: str, path: Path) -> dict[str, Any]:
    """Return a file's tables, without validating them. Raises ConfigErrors."""
    try:
        document = parse_toml(text)
    except BadToml as error:
        raise ConfigErrors(str(path), [f"not valid TOML: {error}"]) from None
    if not document:
        raise ConfigErrors(str(path), ["is empty: copy the sample cluster.toml"])
    return document


def read_tables(
    document: Mapping[str, Any], path: Path, renamed: Mapping[str, str] = EMPTY, *, needs_servers: bool = True
) -> ClusterConfig:
    """Like `parse_config`, for already parsed tables. A host that has not joined yet knows no servers."""
    top = TableReader("", document, [], base_directory(path))
    nodes: dict[str, NodeConfig] = {}
    preset: dict[str, Any] = {
        "path": path.absolute(),
        "host_directory": path.absolute().parent,
        "nodes": nodes,
        "renamed": dict(renamed),
        "workloads": Workloads(),
    }
    checked = {
        "raft": _raft,
        "limits": _limits,
        "liveness": _liveness,
        "dns": _dns,
        "consul_fallback": _consul_fallback,
    }
    for name, struct in TABLES.items():
        if name not in ("cluster", "node"):
            preset[name] = checked[name](top) if name in checked else top.table(name).read(struct)
    config = top.table("cluster").read(
        ClusterConfig, preset, {"tls_dir": lambda cluster: cluster["data_dir"] / "tls"}
    )
    sections = dict(_sections(top))
    for section, table in sections.items():
        name = renamed.get(section, section)
        name = section if name in sections else name  # ignore a rename to another node's name
        nodes[name] = _node(name, table, config)
    config = replace(config, workloads=read_workloads(top, sections))
    top.finish()
    _check_cluster(config, top.problems, needs_servers=needs_servers)
    if top.problems:
        raise ConfigErrors(str(path), top.problems)
    return config


def _raft(top: TableReader) -> RaftTimings:
    timings = (table := top.table("raft")).read(RaftTimings)
    if timings.heartbeat_s * 2 < timings.election_timeout_min_s < timings.election_timeout_max_s:
        return timings
    table.add_error("", "must satisfy 2 x heartbeat < election_timeout_min < election_timeout_max")
    return RaftTimings()


def _limits(top: TableReader) -> Limits:
    """A raised size also raises the defaults of the limits that would bound it."""
    limits = (table := top.table("limits")).read(Limits)
    largest = limits.kv_value_bytes_max
    if "txn_bytes_max" in table.values:
        largest = max(largest, limits.txn_bytes_max)
    else:
        limits = replace(limits, txn_bytes_max=max(limits.txn_bytes_max, largest))
    if "command_bytes_max" in table.values:
        return limits
    return replace(limits, command_bytes_max=max(limits.command_bytes_max, largest + COMMAND_OVERHEAD_BYTES))


def _liveness(top: TableReader) -> Liveness:
    liveness = (table := top.table("liveness")).read(Liveness)
    if liveness.node_ttl_s < 2 * liveness.heartbeat_s:
        table.add_error(
            "node_ttl", "must be at least twice the heartbeat, or one lost message marks a healthy node as failed"
        )
    return liveness


def _dns(top: TableReader) -> DnsSettings:
    settings = (table := top.table("dns")).read(DnsSettings)
    for recursor in settings.recursors:
        if not _IP_AND_PORT.fullmatch(recursor):
            table.add_error(
                "recursors", f"{recursor!r} is not an IP address, with or without a port: 10.0.0.2, [fd00::2]:53"
            )
    return settings


def _sections(top: TableReader) -> Iterator[tuple[str, TableReader]]:
    """Yield each node's name and table."""
    for name, table in node_sections(top.get("nodes", {}, dict, "tables, like [nodes.server-1]")):
        reader = TableReader(f"nodes.{name}", table, top.problems, top.directory)
        if problem := name_problem(name):
            reader.add_error("", f"a node's name {problem}")
        yield name, reader


def node_sections(tables: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield each node's table by its full name. TOML parses an unquoted name with dots as nested tables."""
    for name, table in tables.items():
        inner = table.values() if isinstance(table, Mapping) and "meta" not in table else ()
        if inner and all(isinstance(item, Mapping) for item in inner):
            yield from ((f"{name}.{rest}", item) for rest, item in node_sections(table))
        else:
            yield name, table


def _xds_port(node: Mapping[str, Any]) -> int:
    """Return the default xDS port: the HTTP port plus two, like Consul's 8502. Servers have none by default."""
    return node["http_port"] + 2 if node["role"] == CLIENT and 0 < node["http_port"] < 65534 else 0


_NODE_DEFAULTS: Mapping[str, Callable[[Mapping[str, Any]], Any]] = {
    "advertise_address": lambda node: node["bind_address"],
    "rpc_port": lambda node: RPC_PORT if node["role"] == SERVER else 0,
    "https_address": lambda node: node["http_address"],
    "external_checks": lambda node: "local" if is_loopback(node["advertise_address"]) else "on",
    "grpc_port": _xds_port,
    "grpc_tls_cert_file": lambda node: node["https_cert_file"] if node["grpc_tls_port"] else "",
    "grpc_tls_key_file": lambda node: node["https_key_file"] if node["grpc_tls_port"] else "",
}
"""Defaults of node keys that depend on other keys."""


def _node(name: str, table: TableReader, cluster: ClusterConfig) -> NodeConfig:
    if "role" not in table.values:
        table.add_error("role", 'is missing: write role = "server" or role = "client"')
    node = table.read(NodeConfig, {"name": name}, {**_NODE_DEFAULTS, "data_dir": lambda _: cluster.data_dir / name})
    if node.advertise_address in ("0.0.0.0", "::"):
        table.add_error("advertise_address", f"must be an address that others can dial, not {node.advertise_address}")
    _check_node(node, table, has_acls=cluster.acl_enabled and cluster.acl_default_policy == "deny")
    return node


def _consul_fallback(top: TableReader) -> ConsulFallbackSettings:
    table = top.table("consul_fallback")
    settings = table.read(ConsulFallbackSettings)
    if (settings.ca_file or settings.cert_file or settings.server_name) and not settings.address.startswith("https:"):
        table.add_error("address", "must begin with https:// if ca_file, cert_file or server_name is set")
    if bool(settings.cert_file) != bool(settings.key_file):
        table.add_error("cert_file", "must be set together with key_file")
    return settings


def _check_node(node: NodeConfig, table: TableReader, *, has_acls: bool) -> None:
    if node.role == CLIENT and "rpc_port" in table.values:
        table.add_error("rpc_port", "a client does not listen for RPC: remove the key")
    for key in ("wan_port", "peering_port", "peering_address"):
        if node.role == CLIENT and getattr(node, key):
            table.add_error(key, "applies only to servers: remove the key")
    if node.advertise_address_wan in ANY_ADDRESS:
        table.add_error(
            "advertise_address_wan", f"must be an address that others can dial, not {node.advertise_address_wan}"
        )
    if node.role == CLIENT and "join" in table.values:
        table.add_error("join", "applies only to servers: remove the key; a client finds its servers in this file")
    if bool(node.https_cert_file) != bool(node.https_key_file):
        table.add_error("https_cert_file", "https_cert_file and https_key_file must be set together")
    if node.renews_https_certificate and node.requests_api_certificate:
        table.add_error("https_port", "with auto_encrypt, needs https_cert_file and https_key_file")
    if node.https_names and node.role == CLIENT:
        table.add_error("https_names", "applies only to servers: use `lictor tls cert create -https` for this node")
    for name in filter(_is_invalid_https_name, node.https_names):
        table.add_error("https_names", f"{name!r} must be an IP address, or a host name that does not end in .lictor")
    if node.grpc_tls_port and not (node.grpc_tls_cert_file and node.grpc_tls_key_file):
        table.add_error(
            "grpc_tls_port", "needs grpc_tls_cert_file and grpc_tls_key_file, or https_cert_file and https_key_file"
        )
    if (node.grpc_port or node.grpc_tls_port) and not is_loopback(node.grpc_address):
        table.add_error(
            "grpc_address",
            (
                f"xDS sends private keys unencrypted, and {node.grpc_address} would expose them to the network: "
                f"keep 127.0.0.1. For remote Envoys, use grpc_tls_more_addresses with ACLs; or, {ADVICE} and "
                "grpc_more_addresses"
            ),
        )
    if node.https_client_ca_file and not node.https_port:
        table.add_error("https_client_ca_file", "needs an https_port")
    if node.grpc_tls_client_ca_file and not node.grpc_tls_port:
        table.add_error("grpc_tls_client_ca_file", "needs a grpc_tls_port")
    if node.container_address:
        _check_container_address(node, table)
    if node.api_open_to_network:
        return
    extra = [("http_more_addresses", address) for address in node.http_more_addresses]
    for key, address in [("http_address", node.http_address), *extra]:
        if not node.http_port or is_loopback(address):
            continue
        table.add_error(
            key,
            f"plain HTTP on {address} would let anyone on the network control the mesh: keep 127.0.0.1 and set "
            "https_address and https_port for remote clients, or set api_open_to_network",
        )
    exposed_addresses = [address for address in (node.http_address, node.https_address) if not is_loopback(address)]
    if exposed_addresses and not has_acls:
        table.add_error(
            "https_address" if is_loopback(node.http_address) else "http_address",
            f"the API on {exposed_addresses[0]} must be protected by ACLs: set cluster.acl_enabled = true, and leave "
            'acl_default_policy at "deny"',
        )


def _is_invalid_https_name(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return not is_domain(name.removeprefix("*.")) or is_reserved(name)
    return False


def _check_container_address(node: NodeConfig, table: TableReader) -> None:
    try:
        address = ipaddress.ip_address(node.container_address)
    except ValueError:
        table.add_error("container_address", f"must be an IP address, not {node.container_address!r}")
        return
    if address.is_loopback or address.is_unspecified or not address.is_private:
        table.add_error("container_address", f"must be this host's address in the container network, not {address}")
    if not node.http_port:
        table.add_error("container_address", "needs an http_port, because containers use that port")


def _check_cluster(config: ClusterConfig, problems: list[str], *, needs_servers: bool) -> None:
    if config.acl_token_file and not config.acl_enabled:
        problems.append(
            "cluster.acl_token_file: has no effect without acl_enabled = true: set it, or remove the file"
        )
    if not config.nodes:
        problems.append("nodes: no node is defined; add a section like [nodes.server-1]")
        return
    if needs_servers and not config.servers() and not config.join.retry_join:
        problems.append('nodes: none has role = "server"; a cluster needs 1, 3 or 5')
    elif config.servers() and all(node.join for node in config.servers()):
        problems.append("nodes: every server has join = true; remove it from the servers that bootstrap the cluster")
    if config.federation.retry_join:
        problems.extend(_auto_join_problems("federation", config.federation.retry_join))
    if config.join.retry_join:
        problems.extend(_auto_join_problems("join", config.join.retry_join))
    if config.federation.retry_join and not config.federation.enabled:
        problems.append("federation.retry_join: cannot be used while federation is disabled: remove one of the keys")
    if config.federation.open_on_loopback and not all(is_loopback(node.bind_address) for node in config.servers()):
        problems.append("federation.open_on_loopback: needs all servers to listen on loopback: set key_file instead")
    if config.fault_injection:
        remote = [node.name for node in config.nodes.values() if not is_loopback(node.advertise_address)]
        if remote:
            problems.append(
                f"cluster.fault_injection: is for local clusters only, but {remote[0]} is not on loopback: remove it"
            )
    in_use: dict[tuple[str, str, int], str] = {}
    for node in config.nodes.values():
        # A peer's section may have only the address to dial. Its default listen addresses then do not apply.
        binds_advertised = node.bind_address == node.advertise_address or node.bind_address in ANY_ADDRESS
        host = "loopback" if binds_advertised and is_loopback(node.advertise_address) else node.advertise_address
        ports = (
            ("rpc_port", node.bind_address, node.rpc_port),
            ("wan_port", node.bind_address, node.wan_port),
            ("http_port", node.http_address, node.http_port),
            ("https_port", node.https_address, node.https_port),
            ("dns_port", node.dns_address, node.dns_port),
            *(("http_more_addresses", address, node.http_port) for address in node.http_more_addresses),
            *(("dns_more_addresses", address, node.dns_port) for address in node.dns_more_addresses),
            ("grpc_port", node.grpc_address, node.grpc_port),
            ("grpc_tls_port", node.grpc_address, node.grpc_tls_port),
        )
        for key, address, port in ports:
            key_path = f"nodes.{node.name}.{key}"
            # Only nodes on the same host can conflict; different hosts may use the same ports.
            if port and (other := in_use.setdefault((host, address, port), key_path)) != key_path:
                problems.append(
                    f"{key_path}: {host_port(address, port)} is already used by {other}: choose another port"
                )


def _auto_join_problems(table: str, entries: Iterable[str]) -> Iterator[str]:
    for entry in filter(is_source, entries):
        try:
            parse_source(entry)
        except AutoJoinError as error:
            yield f"{table}.retry_join: {error}"
