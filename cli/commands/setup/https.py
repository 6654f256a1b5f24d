"""The part of ``lictor setup https`` that changes ``cluster.toml`` and tests the result."""

from __future__ import annotations

import socket
import ssl
from pathlib import Path
from typing import Any

from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Flag, port
from node.config.file import parse_config
from node.config.settings import ANY_ADDRESS, ClusterConfig, NodeConfig
from node.config.toml_text import with_node_keys
from node.host.directory import Author, HostDirectory
from node.host.files import write_public
from node.security.tls.contexts import TlsFiles

DEFAULT_PORT = 8501
FLAGS = (
    Flag("name", "on a server: another DNS name or address for its certificate; may be repeated", "NAME", many=True),
    Flag("address", "the listen address (default: all of this host's)", "ADDRESS"),
    Flag("port", f"the port (default {DEFAULT_PORT})", "PORT", parse=port),
)


def configure(args: Args, config: ClusterConfig, node: NodeConfig) -> bool:
    """Write the flags into the node's section. Return whether it has changed. Raises UserFacingError."""
    if HostDirectory(config.path.parent).author() is Author.TRANSLATION:
        raise CliError(
            "this agent has a Consul configuration: set ports.https and its certificate in /etc/lictor/agent.d"
        )
    keys = _removed_keys(args) if args.boolean("remove") else _changed_keys(args, node)
    old = config.path.read_text()
    new = with_node_keys(old, node.name, keys)
    if new is None:
        raise CliError(f"cannot edit [nodes.{node.name}] in {config.path}: set {', '.join(keys)} there yourself")
    if new == old:
        return False
    changed = parse_config(new, config.path).node(node.name)
    if changed.https_port not in (0, node.https_port):
        _require_free(changed)
    write_public(config.path, new.encode())
    return True


def _removed_keys(args: Args) -> dict[str, Any]:
    args.reject(FLAGS, "cannot be used with -remove")
    return dict.fromkeys(("https_address", "https_port", "https_names"))


def _changed_keys(args: Args, node: NodeConfig) -> dict[str, Any]:
    if node.https_cert_file:
        raise CliError("this node has its own https_cert_file: remove it and https_key_file from cluster.toml first")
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


def reachable_address(node: NodeConfig) -> str:
    """Return the address at which clients reach the node's HTTPS API."""
    return node.advertise_address if node.https_address in ANY_ADDRESS else node.https_address


def ca_file(config: ClusterConfig) -> Path:
    """Return the file with which clients verify the API."""
    return TlsFiles(config.tls_dir).ca


def handshake_problem(node: NodeConfig, ca_pem: str) -> str:
    """Return why the node does not serve a certificate with all of its ``https_names``, or ""."""
    context = ssl.create_default_context(cadata=ca_pem)
    address = ANY_ADDRESS.get(node.https_address, node.https_address), node.https_port
    try:
        for name in node.https_names or ("localhost",):
            with socket.create_connection(address, timeout=2.0) as connection:
                context.wrap_socket(connection, server_hostname=name.replace("*", "any")).close()
    except OSError as error:
        return f"it does not serve HTTPS yet ({error})"
    return ""
