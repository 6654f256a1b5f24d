"""Keeps a client agent with a Consul configuration connected after all its known servers have been replaced."""

import asyncio
from collections.abc import Awaitable, Callable

from node.agent.servers.node import ClientNode
from proxy.net.jobs import rounds

POLL_S = 2.0


async def rejoin_replaced_cluster(client: ClientNode, rejoin: Callable[[str], Awaitable[bool]]) -> None:
    """Join again whenever only servers with another node CA respond, as after disaster recovery. Never returns."""
    for _ in rounds():
        await client.link.untrusted.wait()
        await asyncio.sleep(POLL_S)
        client.link.untrusted.clear()
        if not client.link.server and await rejoin(client.certificate.name):
            client.use_new_certificate()
