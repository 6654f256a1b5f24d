"""Whether a linked cluster counts as working, which lets proxies retire its callers with expired certificates."""

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from node.server.mesh_ca import linked_trust
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.state.linked_trust import LinkedTrusts
from tests.support.nodes.federation import Datacenter, federation
from tests.support.nodes.peering import peer
from tests.support.promises import eventually
from tests.support.sidecars.linked_mesh import Workload

pytestmark = pytest.mark.slow

GRACE_S = 3.0


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(linked_trust, "RENEWAL_GRACE_S", GRACE_S)
    monkeypatch.setattr(linked_trust, "RECHECK_S", 0.1)


def stored(datacenter: Datacenter) -> LinkedTrust | None:
    rows = datacenter.servers["server-1"].replica.machine.store.of(LinkedTrusts).rows
    return next(iter(rows.values()), None)


async def until_working(datacenter: Datacenter, expected: bool) -> None:
    await eventually(lambda: (row := stored(datacenter)) is not None and row.is_working == expected)


@pytest.mark.parametrize("link", ["federation", "peering"])
async def test_a_cluster_works_again_once_it_has_had_a_leader_for_the_grace_period(tmp_path: Path, link: str) -> None:
    async with federation(tmp_path, datacenters=0) as fed, AsyncExitStack() as stack:
        near = fed.add("dc1")
        far = fed.add("dc2", servers=2, **({"join": "dc1"} if link == "federation" else {"has_key": False}))
        await asyncio.gather(near.start(), far.start())
        if link == "peering":
            await peer(near, far, "near", "far")
        api = await Workload(stack, near, "api").start()
        await eventually(lambda: [row.is_working for row in api.config.linked_trust] == [True])

        for stopped in (("server-2",), ("server-1", "server-2")):  # no quorum, then no link
            await far.stop(*stopped)
            await eventually(lambda: not api.config.linked_trust[0].is_working)
            started_at = time.monotonic()
            await far.start(*stopped)
            await eventually(lambda: api.config.linked_trust[0].is_working)
            assert time.monotonic() - started_at >= GRACE_S


async def test_a_new_leader_notices_an_outage_that_began_before_its_term(tmp_path: Path) -> None:
    async with federation(tmp_path) as fed:
        near, far = fed["dc1"], fed["dc2"]
        await until_working(near, True)
        await near.stop()
        await far.stop()
        await near.start()
        await until_working(near, False)
