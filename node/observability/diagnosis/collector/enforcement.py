"""Collects the proxies that have not confirmed the stored intentions or revocations."""

import asyncio
from typing import NamedTuple

from node.backend.protocol.enforcement_rpcs import GetEnforcement, ProxyProblem, State, get_enforcement
from node.errors import NodeError, Refused
from node.observability.diagnosis.collector import Collector

RESPONSE_S = 3.0


class Lag(NamedTuple):
    """The leader's response."""

    behind: tuple[ProxyProblem, ...] = ()
    """The proxies that are behind, and that the token may read."""
    others: tuple[ProxyProblem, ...] = ()
    """Those that are hidden, down, or cannot confirm. Their names must not be shown."""
    unknown: str = ""
    """Why there is no response."""
    has_failed: bool = False
    """Whether that is a fault, unlike a narrow token."""


async def read_lag(collector: Collector, question: GetEnforcement) -> Lag:
    """Ask the leader."""
    try:
        async with asyncio.timeout(question.wait_s + RESPONSE_S):
            result = await get_enforcement(collector.unfiltered, question)
    except Refused:  # only another datacenter checks the token
        return Lag(unknown="the token may not read all services and nodes")
    except (NodeError, TimeoutError) as error:
        return Lag(unknown=str(error) or "the leader did not respond in time", has_failed=True)
    behind = []
    others = []
    for proxy in result.proxies:
        is_readable = collector.may_read("node", proxy.node) and collector.may_read("service", proxy.service)
        if proxy.reason.state is State.BEHIND and is_readable:
            behind.append(proxy)
        elif proxy.reason.state is not State.LENIENT:
            others.append(proxy)
    return Lag(tuple(behind), tuple(others))
