"""Tests whether this host reaches the ports of Lictor's servers, while Consul still runs."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from cli.errors import CliError
from cli.terminal.output import note
from node.host.addresses import connection_error
from raftstate.model.values.address import host_port

TIMEOUT_S = 3.5
"""It allows for two lost packets."""


class ServerPorts(NamedTuple):
    """Where a Lictor server accepts agents."""

    address: str
    rpc: int
    join: int
    """0 if it has no join port."""


def require_open(servers: Sequence[ServerPorts], *, has_joined: bool, may_join_by_token: bool = False) -> None:
    """Raise CliError if no server is reachable at a port that the agent needs. Warn of the others that are not."""
    rpc = [(server.address, server.rpc) for server in servers]
    join = [] if has_joined else [(server.address, server.join) for server in servers if server.join]
    needed = [rpc] if may_join_by_token else [rpc, join]
    addresses = rpc + join
    with ThreadPoolExecutor(max(1, len(addresses))) as pool:
        problems = dict(zip(addresses, pool.map(_problem, addresses), strict=True))
    closed = ", ".join(filter(None, problems.values()))
    if any(group and all(problems[address] for address in group) for group in needed):
        raise CliError(
            f"this host cannot reach Lictor's servers at {closed}, so Consul was not stopped. Check that they run, "
            "and open these ports in the firewalls"
        )
    if closed:
        note(f"Warning: this host cannot reach Lictor's servers at {closed}")


def _problem(address: tuple[str, int]) -> str:
    error = connection_error(*address, TIMEOUT_S)
    return f"{host_port(*address)} ({error.strerror or error})" if error else ""
