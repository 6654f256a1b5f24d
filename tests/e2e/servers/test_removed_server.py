"""A dead server that was removed from the catalog still counts towards the Raft quorum."""

from pathlib import Path

from tests.support.datacenters.status import lictor, problems
from tests.support.nodes.federation import federation


async def test_status_reports_it_until_it_is_removed_from_raft(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=0) as fed:
        dc1 = fed.add("dc1", servers=3)
        await dc1.start()
        await problems(dc1)
        await dc1.stop("server-3")
        await problems(dc1, "server")
        assert "lictor operator raft remove-peer -id server-3" in await lictor(dc1, "force-leave", "server-3")
        await problems(dc1, "server")
        await lictor(dc1, "operator", "raft", "remove-peer", "-id", "server-3")
        await problems(dc1)
