"""The host socket: the Unix socket on which an agent that ``lictor setup`` has set up serves its own host.

Any local user can listen on a loopback port while the agent is stopped. The socket is in the data directory, which
only root and the agent's user can enter, so each end knows who is at the other.
"""

import os
from functools import cache
from pathlib import Path

PATH_BYTES_MAX = 107
ON_AGENT_SOCKET = "lictor.agent_socket"
"""The key in the metadata of an Envoy that uses an `xds_socket`, and so runs on the agent's host."""


def socket_address(path: Path) -> str:
    """Return a name for a socket file that fits a socket address. It is valid in this process. Raises OSError."""
    if len(os.fsencode(path)) <= PATH_BYTES_MAX:
        return str(path)
    return f"/proc/self/fd/{_descriptor_of(path.parent)}/{path.name}"


def xds_socket(api_socket: Path) -> Path:
    """Return the socket on which an agent serves xDS to the users of one of its API's sockets."""
    return api_socket.with_name(f"{api_socket.name}.xds")


@cache
def _descriptor_of(directory: Path) -> int:
    return os.open(directory, os.O_PATH | os.O_DIRECTORY)
