"""The revocations of expired certificates leave room for those that a linked cluster needs."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from node.agent.proxy_config.leaf import SERIALS_MAX, LeafManager
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.linked_trust import LinkedTrust
from tests.support.nodes.federation import federation
from tests.support.promises import eventually

pytestmark = pytest.mark.slow

INSTANCES = 60


def serial(instance: int, age: int) -> str:
    return bytes([0x41, instance, age, *range(17)]).hex(":")


async def test_revocations_arrive_after_many_old_instances_were_revoked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serials_of(self: LeafManager, instance: str) -> dict[str, bool]:
        number = int(instance.removeprefix("checkout-"))
        return {serial(number, age): age > 0 or number == 0 for age in range(SERIALS_MAX)}

    monkeypatch.setattr(LeafManager, "serials_of", serials_of)
    async with federation(tmp_path, datacenters=0) as fed:
        dc1, dc2 = fed.add("dc1"), fed.add("dc2", join="dc1")
        await asyncio.gather(dc1.start(), dc2.start())
        await fed.wait_for_mesh()
        for number in range(INSTANCES):
            body = {"Kind": "node-instance", "Value": f"checkout-{number}", "Node": "server-1", "Reason": "retired"}
            await dc2.put("/v1/connect/revocations", body)
        await dc2.put("/v1/connect/revocations", {"Kind": "service", "Value": "leaked"})

        async def arrived() -> list[Revocation]:
            trusts = (await dc1.backend().query("connect.linked_trust", {})).decode(list[LinkedTrust])
            rows = [row for trust in trusts for row in trust.revocations]
            return rows if any(row.value == "leaked" for row in rows) else []

        rows = await eventually(arrived)
        serials = {row.value for row in rows}
        assert {serial(number, 0) for number in range(1, INSTANCES)} <= serials
        assert {serial(INSTANCES - 1, age) for age in range(SERIALS_MAX)} <= serials
        assert any(row.is_for("server-1", "checkout-0") for row in rows), "all of its certificates have expired"

        stored = await dc2.get("/v1/connect/revocations")
        assert len(stored) == INSTANCES * SERIALS_MAX + 1
        assert sum(row["Reason"] == "retired" for row in stored) == INSTANCES
        history = await dc2.get("/v1/history?object=revocation/checkout-1")
        assert len(history["Entries"]) == 1
