"""How the leader divides shared rate limits among the agents that report demand."""

from typing import Any

import msgspec

from node.backend.protocol.declarations import decode_rpc
from node.backend.protocol.operator_rpcs import ProxyDemands, ShareLimits
from node.server.traffic.shared_limits import SharedLimits
from raftstate.model.proxy.request_limits import Demand

LIMIT = "request-limits 'edge' 0"


async def test_shares_follow_demand_at_each_agents_sidecars_and_workers() -> None:
    limits = SharedLimits()

    async def report(node: str, *asked: float) -> Any:
        demands = tuple(Demand(LIMIT, "10.0.0.9", one, one, 1.0, worker) for worker, one in enumerate(asked))
        given = msgspec.to_builtins(ShareLimits(node, {"edge": ProxyDemands((LIMIT,), demands)}))
        return msgspec.to_builtins(await limits.run(decode_rpc(ShareLimits, given)))

    assert await report("one", 4.0) == {"shares": {"edge": ()}, "every_s": 0.5}, "it admits the whole alone"
    two = (await report("two", 9.0, 3.0))["shares"]["edge"]
    assert [each["Worker"] for each in two] == [0, 1]
    one = (await report("one", 4.0))["shares"]["edge"]
    busiest, other = (each["Share"] for each in two)
    assert busiest > one[0]["Share"] > other
