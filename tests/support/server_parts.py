"""Parts of a server, with stand-ins for the dependencies that their tests do not exercise."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from node.protocol.access_settings import AccessDefaults
from node.server.admission import Admission
from node.server.rpc_methods import ServerRpc
from node.server.writes import ServerWrites
from node.tls.node_warnings import HostClock
from raftstate.model.levels import LEVEL


async def unchanged(command: Any) -> Any:
    return command


def server_writes(replica: Any, route: Any) -> ServerWrites:
    """Return the writes of a primary at the current feature level. Private keys are not sealed."""
    level: Any = SimpleNamespace(current=LEVEL, missing_level=lambda command: None)
    keys: Any = SimpleNamespace(admit=unchanged)
    admission = Admission(lambda: replica.machine.store, keys)
    return ServerWrites(
        replica, route, level, admission, forwarder_for=lambda name: None, on_session_renewed=lambda session: None
    )


def server_rpc(*parts: Any) -> ServerRpc:
    """Return the RPC methods, given their positional dependencies."""
    return ServerRpc(
        *parts,
        clock=HostClock(),
        defaults=AccessDefaults(True, "", ""),
        checks_version=lambda node: "",
        is_overloaded=lambda: False,
        is_banned=lambda peer: False,
    )
