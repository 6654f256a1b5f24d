"""The addresses at which an operator has told this host to look for its servers. A running agent rereads them."""

from collections.abc import Iterable
from pathlib import Path

import msgspec

from node.host.directory import HostDirectory
from node.host.files import update_private
from node.host.stored_files import read_or_set_aside


def save_join_addresses(directory: Path, addresses: Iterable[str]) -> None:
    """Replace the addresses, each of which is a server's ``HOST:PORT``. Raises Unwritable."""
    update_private(HostDirectory(directory).join_addresses, msgspec.json.encode(list(addresses)) + b"\n")


def read_join_addresses(directory: Path) -> list[str]:
    """Return the addresses. Raises Unreadable."""
    advice = "If the agent finds no server, repeat the lictor setup command that named the servers"
    return read_or_set_aside(HostDirectory(directory).join_addresses, list[str], advice) or []
