"""Detects the new address of a host whose ``cluster.toml`` Lictor has written. That file is left as it is.

If a node's address is the only one of an interface, the node follows that interface to its next address. An address
that the join has detected is otherwise detected again. Any other, such as a NAT gateway's or a floating one,
is left alone.
"""

import logging
import os
from pathlib import Path
from typing import Any

import msgspec

from node.config.resolve import Configuration, Rank, Source
from node.config.settings import NodeConfig
from node.config.sources import read_cluster_file
from node.config.state_ownership import load_config_of
from node.errors import ClonedHost
from node.host.addresses import addresses_like, connection_error, has_address, source_address
from node.host.directory import Author, HostDirectory
from node.host.files import update_private
from node.host.stored_files import read_or_set_aside

log = logging.getLogger("lictor.node")

MACHINE_ID = Path("/etc/machine-id")
PROBE_TIMEOUT_S = 2.0


class Placement(msgspec.Struct, frozen=True):
    """Where the node last ran."""

    machine_id: str
    interface: str
    address: str
    """The address in its configuration."""
    moved_to: str = ""
    """The address that has replaced it."""


def load_placed(path: str | Path, name: str) -> Configuration:
    """Load a ``cluster.toml`` for this host's node, with its last detected address. Raises NodeError, OSError."""
    return with_detected_address(read_cluster_file(Path(path), name, load_config_of(path, name).renamed))


def with_detected_address(configuration: Configuration) -> Configuration:
    """Replace the node's address, in all its settings, if the host has moved. Raises NodeError."""
    last = _last_placement(configuration)
    if last is None or not last.moved_to:
        return configuration
    values = {key: value for source in configuration.sources for key, value in source.values.items()}
    moved = {key: _replaced(value, last) for key, value in values.items() if key.startswith("node.")}
    changed = {key: value for key, value in moved.items() if value != values[key]}
    return configuration.with_sources(Source(Rank.MOVED, f"detected in place of {last.address}", changed))


def _replaced(value: Any, last: Placement) -> Any:
    if isinstance(value, list):
        return [_replaced(item, last) for item in value]
    if isinstance(value, dict):
        return {name: _replaced(item, last) for name, item in value.items()}
    return last.moved_to if value == last.address else value


def _last_placement(configured: Configuration) -> Placement | None:
    """Return the placement, unless the operator has since configured another address."""
    advice = "If this host is a copy of another, stop its agent. If its address has changed, set advertise_address"
    last = read_or_set_aside(HostDirectory(configured.cluster.host_directory).placement, Placement, advice)
    return last if last is not None and last.address == configured.node.advertise_address else None


def detect_address(current: Configuration) -> bool:
    """Record where the node runs, and return whether its address has changed. Raises ClonedHost, NodeError."""
    directory = HostDirectory(current.cluster.host_directory)
    is_joined = current.cluster.path == directory.config and directory.author() is Author.JOIN
    if not (directory.is_set_up() or (is_joined and os.access(directory.path, os.W_OK))):
        return False
    sources = tuple(source for source in current.sources if source.rank is not Rank.MOVED)
    configured = msgspec.structs.replace(current, sources=sources).with_sources()
    written = configured.node.advertise_address
    previous = current.node.advertise_address
    address = previous if has_address(previous) else _next_address(configured, current.node, directory)
    interface = next((name for name, found in addresses_like(address).items() if found == [address]), "")
    if interface or address != previous:
        placement = Placement(_machine_id(), interface, written, "" if address == written else address)
        update_private(directory.placement, msgspec.json.encode(placement))
    if address != previous:
        log.warning("this host's address has changed from %s to %s", previous, address)
    return address != previous


def _next_address(configured: Configuration, node: NodeConfig, directory: HostDirectory) -> str:
    """Return the address that replaces the one which the host has lost; that one if there is none."""
    lost = node.advertise_address
    last = _last_placement(configured)
    was_detected = configured.source_of("node.advertise_address").rank is Rank.LEARNED
    if last is None and not was_detected:
        return lost
    remedy = f"replace {configured.node.advertise_address} with its new address in {configured.cluster.path}"
    if last is not None and directory.is_set_up() and last.machine_id != _machine_id():  # a container's ID changes
        raise ClonedHost(f"its data is from a host with another machine ID, at {lost}", remedy)
    if node.is_server and connection_error(lost, node.rpc_port, PROBE_TIMEOUT_S) is None:
        raise ClonedHost(f"a server is running at its previous address, {node.rpc_endpoint}", remedy)
    if last is not None and len(found := addresses_like(lost).get(last.interface, [])) == 1:
        return found[0]
    for server in configured.cluster.servers() if was_detected else ():
        if server.name != node.name and (address := source_address(server.advertise_address, server.rpc_port)):
            return address
    return lost


def _machine_id() -> str:
    try:
        return MACHINE_ID.read_text().strip()
    except OSError:
        return ""
