"""Collects the proxies that have not applied the stored intentions or revocations."""

import asyncio

from node.backend.protocol.enforcement_rpcs import GetEnforcement, ProxyProblem, State, get_enforcement
from node.errors import NodeError
from node.observability.diagnosis.collector import Collector

RESPONSE_S = 3.0


async def lagging_proxies(collector: Collector, question: GetEnforcement) -> tuple[ProxyProblem, ...]:
    """Return those that the token may read; none if the leader cannot tell."""
    try:
        async with asyncio.timeout(question.wait_s + RESPONSE_S):
            result = await get_enforcement(collector.unfiltered, question)
    except NodeError, TimeoutError:
        return ()
    return tuple(
        proxy
        for proxy in result.proxies
        if proxy.reason.state is State.BEHIND
        and collector.may_read("node", proxy.node)
        and collector.may_read("service", proxy.service)
    )
