"""The RPCs with which a node that exits, or cannot finish its start, tells the servers why."""

from node.backend.protocol.declarations import Callers, OperatorRpc, Retry, Reveals, Spec
from raftstate.model.wire import Wire


class DownReport(Wire, frozen=True):
    """What a node has last said about why it is down."""

    node: str
    error: str = ""
    """The error with which it has exited; empty if it was still running."""
    damage: str = ""
    """What is wrong with a server's Raft data."""
    waits_until: str = ""
    """What its repair was waiting for."""
    age_seconds: float = 0.0


class ReportDown(OperatorRpc[None], frozen=True):
    """Give one server the fields of a `DownReport`. A node sends it to all of them, so that it needs no leader."""

    spec = Spec("node.down", Callers.AGENTS, None, Retry.SAFE, reveals=Reveals.NOTHING, caller_field="node")
    error: str = ""
    damage: str = ""
    waits_until: str = ""
    node: str = ""


class GetDownReports(OperatorRpc[list[DownReport]], frozen=True):
    """Return the reports that one server has received. Their nodes may have just returned."""

    spec = Spec("node.down_reports", Callers.DATACENTERS, None, Retry.SAFE, reveals=Reveals.CATALOG)


class ReportCleanStop(OperatorRpc[None], frozen=True):
    """Tell the leader that a signal is stopping this node."""

    spec = Spec(
        "node.clean_stop",
        Callers.AGENTS,
        None,
        Retry.SAFE,
        on_leader=True,
        reveals=Reveals.NOTHING,
        caller_field="node",
    )
    node: str = ""
