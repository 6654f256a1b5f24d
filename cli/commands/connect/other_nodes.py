"""The agents of a local cluster share one host, but each of them knows only the ports of its own sidecars."""

from collections.abc import Collection
from contextlib import suppress

from msgspec.structs import replace

from cli.api.local_nodes import other_running_nodes
from cli.errors import UserFacingError
from node.api.client.client import ApiClient
from node.processes.sidecar.startup import Startup, fetch_startup, with_short_timeout


def with_ports_of_other_nodes(
    startup: Startup, api: ApiClient, service: str, instance: str, registered: Collection[int]
) -> Startup:
    """Add the ports that the other running nodes reserve. ``registered``: those in the sidecar's registration."""
    reserved: set[int] = set()
    held: set[int] = set()
    for address in other_running_nodes(api.address):
        with suppress(UserFacingError):  # a broken node must not stop the sidecars of the others
            other = fetch_startup(with_short_timeout(api.copy_with(address=address)), service, instance)
            reserved |= other.reserved_ports
            held |= other.held_ports
    own = {*startup.upstream_ports.values(), *registered}
    return replace(
        startup,
        reserved_ports=startup.reserved_ports | (reserved - own),
        held_ports=startup.held_ports | (held - own),
    )
