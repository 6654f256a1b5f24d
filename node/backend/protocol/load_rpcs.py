"""The RPC that reports who loads the servers, and how they have coped."""

from typing import Annotated

import msgspec

from node.backend.protocol.declarations import OPERATOR_READ, Callers, OperatorRpc, Retry, Spec
from raftstate.model.wire import Wire

CALLERS_MAX = 1000
HISTORY_S = 600.0
"""For how long a server remembers leader changes and stalls."""


class CallerLoad(Wire, frozen=True):
    """What one kind of request, from one node and token, has recently cost the node ``served_by``."""

    served_by: str
    node: str
    accessor_id: str
    query: str
    requests: int = 0
    cpu_seconds: float = msgspec.field(default=0.0, name="CPUSeconds")
    sent_bytes: int = 0
    waited_seconds: float = 0.0
    rejected: int = 0


class ServerLoad(Wire, frozen=True):
    """What a server has seen in the last `HISTORY_S`."""

    node: str
    leader_changes: int = 0
    stalls: int = 0
    stalled_seconds: float = 0.0
    stalled_cpu_seconds: float = msgspec.field(default=0.0, name="StalledCPUSeconds")
    """The part of the stalls in which it was working, and not waiting for its host."""
    error: str = ""
    """Why it is missing from the report."""


class Load(Wire, frozen=True):
    """The costliest callers first, followed by those with the most rejected requests."""

    callers: tuple[CallerLoad, ...] = ()
    servers: tuple[ServerLoad, ...] = ()


class GetLoad(OperatorRpc[Load], frozen=True):
    """Return the load of all servers. It needs no leader."""

    spec = Spec("load.report", Callers.DATACENTERS, OPERATOR_READ, Retry.SAFE)
    limit: Annotated[int, msgspec.Meta(ge=1, le=CALLERS_MAX)] = 20
    of_agent: Annotated[tuple[CallerLoad, ...], msgspec.Meta(max_length=2 * CALLERS_MAX)] = ()
    """The asking agent's own callers, to merge. Only a server knows which accessor IDs must be hidden."""
    local: bool = False
