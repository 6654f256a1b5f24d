"""Ranks callers by their cost."""

from collections.abc import Sequence
from heapq import nlargest

from node.backend.fairness.scheduler import scheduler
from node.backend.protocol.load_rpcs import CallerLoad, GetLoad
from node.config.agent_options import AgentOptions

UNMETERED_S = 0.0001
"""About the CPU that a request needs outside its handler. For a write, that is nearly all."""


def cost_s(caller: CallerLoad) -> float:
    """Return an estimate of the CPU time that a caller has used."""
    return caller.cpu_seconds + caller.requests * UNMETERED_S


def costliest(callers: Sequence[CallerLoad], limit: int) -> tuple[CallerLoad, ...]:
    """Return the costliest callers, and up to as many that were throttled, which makes them cheap."""
    throttled = nlargest(limit, (caller for caller in callers if caller.rejected), key=lambda caller: caller.rejected)
    return tuple(dict.fromkeys(nlargest(limit, callers, key=cost_s) + throttled))


def own_callers(node: str, limit: int) -> tuple[CallerLoad, ...]:
    """Return the `costliest` callers of this process, whose name is ``node``."""
    callers = [
        CallerLoad(node, *party, usage.requests, usage.cpu_s, usage.sent_bytes, usage.waited_s, usage.rejected)
        for party, usage in scheduler().ledger.recent().items()
    ]
    return costliest(callers, limit)


def load_request(agent: AgentOptions, datacenter: str, limit: int = 20) -> GetLoad:
    """Return the RPC for a datacenter's load. A client agent of that datacenter adds its own callers."""
    is_client = not agent.is_server and datacenter.lower() == agent.datacenter.lower()
    return GetLoad(limit, own_callers(agent.node, limit) if is_client else ())
