"""The Unix sockets on which a node serves its API."""

import zlib
from pathlib import Path
from typing import NamedTuple

from node.config.settings import SOCKET_MODE, NodeConfig
from node.host.directory import HostDirectory
from node.host.sockets import OWN_USER, Owner


class ApiSocket(NamedTuple):
    """The arguments of `Listeners.open_unix`."""

    name: str
    path: Path
    mode: int
    owner: Owner = OWN_USER


def host_socket_of(directory: Path) -> ApiSocket | None:
    """Return the host socket, if ``lictor setup`` manages the directory."""
    files = HostDirectory(directory)
    return ApiSocket("host socket", files.socket, 0o600) if files.is_set_up() else None


def http_socket_of(node: NodeConfig) -> ApiSocket | None:
    """Return the configured socket. Its name changes with its permissions, so that none is inherited with others."""
    if not node.http_socket:
        return None
    path = Path(node.http_socket)
    mode = int(node.http_socket_mode, 8)
    owner = Owner(node.http_socket_user, node.http_socket_group)
    is_default = mode == int(SOCKET_MODE, 8) and owner == OWN_USER
    permissions = b"" if is_default else f"{mode:o} {owner.user}:{owner.group}".encode()
    return ApiSocket(f"http socket {zlib.crc32(bytes(path) + permissions):x}", path, mode, owner)
