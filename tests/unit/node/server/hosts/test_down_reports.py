"""A server keeps a node's last report while the node is down, and no longer."""

import asyncio

from node.backend.protocol.down_rpcs import GetDownReports, ReportDown
from node.server.hosts.down_reports import ALIVE_TTLS, KEPT_S, DownReports

TTL_S = 5.0


async def test_a_report_does_not_outlast_the_return_of_its_node():
    alive = {"renamed", "b"}
    reports = DownReports(alive.__contains__, lambda: {"a": "renamed"}, TTL_S)
    for node in "ab":
        await reports.record(ReportDown("disk full", node=node))
    start = asyncio.get_running_loop().time()

    async def nodes_after(seconds):
        reports.expire(start + seconds)
        return [report.node for report in await reports.reports(GetDownReports())]

    assert await nodes_after(TTL_S) == ["renamed", "b"], "an exit has yet to show"
    alive.clear()
    assert await nodes_after(1000) == ["renamed", "b"]
    alive.add("renamed")
    assert await nodes_after(1001 + ALIVE_TTLS * TTL_S) == ["b"]
    assert await nodes_after(KEPT_S + 1) == []
