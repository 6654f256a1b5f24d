"""The part of ``lictor setup https`` that changes ``cluster.toml`` and tests the result."""

import socket
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Flag, port
from node.config.file import parse_config
from node.config.settings import ANY_ADDRESS, ClusterConfig, NodeConfig
from node.config.toml_text import with_node_keys
from node.host.directory import DATA_DIR, Author, HostDirectory
from node.host.files import write_private, write_public
from node.host.paths import exists
from node.migration.units.lictor_units import BESIDE_FILE
from node.security.tls.contexts import TlsFiles
from node.security.tls.https_names import cluster_dns_names

DEFAULT_PORT = 8501
FLAGS = (
    Flag("name", "on a server: another DNS name or address for its certificate; may be repeated", "NAME", many=True),
    Flag("address", "the listen address (default: all of this host's)", "ADDRESS"),
    Flag("port", f"the port (default {DEFAULT_PORT})", "PORT", parse=port),
)


def is_migrated(directory: Path) -> bool:
    """Whether the agent generates its ``cluster.toml`` from Consul's files. Raises CliError before the handover."""
    if HostDirectory(directory).author() is not Author.TRANSLATION:
        return False
    if directory != DATA_DIR:
        raise CliError("this agent has a Consul configuration: set ports.https and its certificate there")
    if exists(BESIDE_FILE):
        raise CliError("Consul still serves this host's API: run lictor migrate finish first")
    return True


def wanted_keys(args: Args, node: NodeConfig) -> dict[str, Any]:
    """Return the node's keys that the flags change. None removes a key. Raises UserFacingError."""
    return _removed_keys(args, node) if args.boolean("remove") else _changed_keys(args, node)


def configure(keys: dict[str, Any], config: ClusterConfig, node: NodeConfig) -> bool:
    """Write keys into the node's section. Return whether it has changed. Raises UserFacingError."""
    old = config.path.read_text()
    new = with_node_keys(old, node.name, keys)
    if new is None:
        raise CliError(f"cannot edit [nodes.{node.name}] in {config.path}: set {', '.join(keys)} there yourself")
    if new == old:
        return False
    changed = parse_config(new, config.path).node(node.name)
    if changed.https_port not in (0, node.https_port):
        _require_free(changed)
    write = write_private if HostDirectory(config.path.parent).author() is Author.TRANSLATION else write_public
    write(config.path, new.encode())
    return True


def _removed_keys(args: Args, node: NodeConfig) -> dict[str, Any]:
    args.reject(FLAGS, "cannot be used with -remove")
    port = 0 if node.https_cert_file else None  # the file that names the certificate may also set the port
    return {"https_address": None, "https_port": port, "https_names": None}


def _changed_keys(args: Args, node: NodeConfig) -> dict[str, Any]:
    if args.given("name") and node.https_cert_file:
        raise CliError(
            f"this node has its own certificate, {node.https_cert_file}: add the name to that, or remove it and "
            "its key from the agent's configuration first"
        )
    if args.given("port") and not args.number("port"):
        raise UsageError("lictor setup https: -port cannot be 0. To turn HTTPS off, use -remove")
    keys: dict[str, Any] = {}
    if args.given("address") or not node.https_port:
        keys["https_address"] = args.text("address", "::" if ":" in node.advertise_address else "0.0.0.0")
    if args.given("port") or not node.https_port:
        keys["https_port"] = args.number("port", DEFAULT_PORT)
    if args.given("name"):
        keys["https_names"] = [name for name in args.texts("name") if name] or None
    return keys


def _require_free(node: NodeConfig) -> None:
    family = socket.AF_INET6 if ":" in node.https_address else socket.AF_INET
    try:
        socket.create_server((node.https_address, node.https_port), family=family).close()
    except OSError as error:
        raise CliError(
            f"cannot listen on port {node.https_port} of {node.https_address} ({error.strerror}): choose another "
            "-port or -address"
        ) from None


def reachable_host(config: ClusterConfig, node: NodeConfig, ca_pem: str) -> str:
    """Return the address of the node's HTTPS API, or its DNS name if its certificate lacks that address."""
    address = node.advertise_address if node.https_address in ANY_ADDRESS else node.https_address
    if handshake_problem(node, ca_pem, (address,)):
        return cluster_dns_names(config, f"{node.name}.node")[0]
    return address


def ca_file(config: ClusterConfig) -> Path:
    """Return the file with which clients verify the API."""
    return TlsFiles(config.tls_dir).ca


def handshake_problem(node: NodeConfig, ca_pem: str, names: Sequence[str] = ()) -> str:
    """Return why the node does not serve a certificate with all ``names``, by default its ``https_names``, or ""."""
    context = ssl.create_default_context(cadata=ca_pem)
    if node.https_cert_file:  # its CA and its names are unknown
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    address = ANY_ADDRESS.get(node.https_address, node.https_address), node.https_port
    try:
        for name in names or node.https_names or ("localhost",):
            with socket.create_connection(address, timeout=2.0) as connection:
                context.wrap_socket(connection, server_hostname=name.replace("*", "any")).close()
    except OSError as error:
        return f"it does not serve HTTPS yet ({error})"
    return ""
