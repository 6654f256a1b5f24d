"""Parts of a server, with stand-ins for the dependencies that their tests do not exercise."""

import time
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

from node.backend.protocol.access_settings import AccessDefaults
from node.observability.audit_log.actors import Actors
from node.observability.audit_log.events import Events
from node.server.backend.admission import Admission
from node.server.backend.agent_writes import write_if_authorized
from node.server.backend.writes import ServerWrites
from node.server.lineage.hosts import HostRefusals
from node.server.rpc.methods import ServerRpc
from node.server.rpc.server_calls import ServerCalls
from raftstate.model.levels import LEVEL
from raftstate.state.machine import StateMachine


async def unchanged(command: Any) -> Any:
    return command


def actors() -> Actors:
    """Return the actors of a cluster without an audit log."""
    store = cache(lambda: StateMachine().store)  # few tests read it, and some create thousands
    return Actors(store, "server-1", enabled=False, has_acls=False)


def server_writes(replica: Any, route: Any, access: Any = None) -> ServerWrites:
    """Return the writes of a primary at the current feature level. Private keys are not sealed."""
    level: Any = SimpleNamespace(
        current=LEVEL, missing_level=lambda command: None, is_at_own_level=True, is_raise_due=False
    )
    keys: Any = SimpleNamespace(admit=unchanged)
    admission = Admission(lambda: replica.machine.store, keys)
    return ServerWrites(
        replica,
        route,
        level,
        admission,
        actors(),
        authorize=None if access is None else partial(write_if_authorized, access, Events(actors(), None)),
        before_lock=unchanged,
        is_session_live=lambda session: False,
        forwarder_for=lambda name: None,
        on_session_renewed=lambda session: None,
    )


def server_rpc(*parts: Any) -> ServerRpc:
    """Return the RPC methods, given their positional dependencies."""
    return ServerRpc(
        *parts,
        Events(actors(), None),
        HostRefusals(
            "server-1",
            cache(lambda: StateMachine().store),
            str,
            is_caught_up=lambda: True,
            has_acls=False,
            is_throwaway=True,
        ),
        server_calls=ServerCalls(),
        median_time=time.time,
        clock_jump_s=lambda: 0.0,
        defaults=lambda: AccessDefaults(True, "", ""),
        checks_version=lambda node: "",
        is_overloaded=lambda: False,
        is_banned=lambda peer: False,
    )
