"""What commands use by default on a host that `lictor setup` has set up: its agent's address, and an ACL token."""

import errno
import os
import socket
from pathlib import Path

from node.host.directory import DATA_DIR, HostDirectory
from node.host.host_socket import socket_address
from proxy.net.proc import TCP_LISTEN, TCP_TABLES, proc_rows
from raftstate.model.values.address import partition_address
lazy from node.host import host_tokens as tokens

DATA_DIR_VARIABLE = "LICTOR_DATA_DIR"
TOKEN_VARIABLE = "LICTOR_DEFAULT_TOKEN_FILE"  # noqa: S105 - a name


def data_dir() -> Path:
    """Return this host's data directory."""
    return Path(os.environ.get(DATA_DIR_VARIABLE) or DATA_DIR)


def agent_address(directory: Path | None = None) -> str:
    """Return the TCP address of the agent that was set up; empty if there is none, or this user may not know."""
    try:
        return HostDirectory(directory or data_dir()).api_address.read_text().strip()
    except OSError, UnicodeDecodeError:
        return ""


def is_set_up() -> bool:
    """Whether this host was set up, or may have been: other users cannot look into its data directory."""
    try:
        HostDirectory(data_dir()).api_address.stat()
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def is_host_agent(address: str) -> bool:
    """Whether ``-http-addr``, which may be empty, selects the agent that was set up on this host."""
    if not (own := agent_address()):
        return False
    return address.removeprefix("http://") in ("", own) or address == f"unix://{_host_socket()}"


def trusted_address() -> str:
    """Return an address of this host's agent at which no other user can be listening.

    That is the host socket. If the agent has none, its port is used while the data directory's owner holds it.
    """
    path = _host_socket()
    if not _is_listening(path) and _port_owners(agent_address()) == {data_dir().stat().st_uid}:
        return agent_address()
    return f"unix://{path}"


def _host_socket() -> str:
    return socket_address(HostDirectory(data_dir().absolute()).socket)


def _is_listening(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        return probe.connect_ex(path) not in (errno.ENOENT, errno.ECONNREFUSED)


def _port_owners(address: str) -> set[int]:
    """Return the users that listen on the port of a TCP address."""
    port = partition_address(address)[1]
    rows = (row for table in TCP_TABLES for row in proc_rows(table, has_header=True) if row[3] == TCP_LISTEN)
    return {int(row[7]) for row in rows if str(int(row[1][-4:], 16)) == port}


def proxy_token_file(directory: Path, service: str, instance: str) -> Path | None:
    """Return a proxy's own file in a token directory: its instance's, or else its service's."""
    names = ((tokens.instance_token, instance), (tokens.service_token, service))
    files = (directory / token_of(name) for token_of, name in names if not tokens.file_name_problem(name))
    return next(filter(os.path.exists, files), None)


def default_token_file(address: str, *, instance: str = "", gateway: str = "") -> str:
    """Return the token file for a command that was given no token; empty for none.

    A proxy's unit names its own file, which may not exist. The host's tokens are sent only to the host's agent. The
    command that runs a sidecar or a gateway prefers that proxy's token, and never gets the management token.
    """
    if TOKEN_VARIABLE in os.environ:
        candidates = [os.environ[TOKEN_VARIABLE]]
    elif is_host_agent(address):
        directory = HostDirectory(data_dir()).tokens
        best = (
            proxy_token_file(directory, gateway, instance) if instance or gateway else directory / tokens.MANAGEMENT
        )
        candidates = [str(file) for file in (best, directory / tokens.DNS) if file]
    else:
        return ""
    return next((path for path in candidates if os.access(path, os.R_OK)), "")
