"""Finds the Unix socket on which an agent serves xDS, beside the one on which a command has reached its API."""

import os
import socket
from pathlib import Path

from node.api.client.client import ApiClient
from node.host.host_socket import socket_address, xds_socket

_SCHEME = "unix://"


def reachable_xds_socket(api: ApiClient) -> str:
    """Return the socket's address for a child process; empty if there is none. Raises UserFacingError.

    The file may be left from an agent that served one.
    """
    if not api.address.startswith(_SCHEME):
        return ""
    api_socket = Path(os.path.realpath(api.address.removeprefix(_SCHEME)))
    path = xds_socket(api_socket)
    if not _have_one_owner(api_socket, path):
        return ""
    address = socket_address(path).replace("/proc/self/", f"/proc/{os.getpid()}/", 1)
    if _is_listening(address):
        return address
    api.agent.services().fetch()  # the agent may be restarting, and this waits for it
    return address if _is_listening(address) else ""


def _have_one_owner(first: Path, second: Path) -> bool:
    """In a directory such as ``/tmp``, another user could have created the file."""
    try:
        return first.lstat().st_uid == second.lstat().st_uid
    except OSError:
        return False


def _is_listening(address: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(address)
        except BlockingIOError:
            return True  # its backlog is full
        except OSError:
            return False
    return True
