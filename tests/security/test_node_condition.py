"""Warnings about a node's certificate and clock appear in its log, a health check, `members` and metrics."""

import asyncio
import datetime
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import aiohttp
import msgspec
import pytest

from node.errors import Refused
from node.security.tls import certificates as pki
from node.security.tls.node_warnings import OFFSET_S_MAX, HostClock
from tests.support.nodes.bare_parts import host_services, membership_of
from tests.support.nodes.cluster import cluster
from tests.support.ports import free_ports
from tests.support.promises import eventually


async def test_an_approaching_expiry_is_reported_everywhere_and_leaves_services_healthy(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pki, "NODE_DAYS", 10)
    (port,) = free_ports(1)
    async with cluster(tmp_path, servers=1, clients=1) as made:
        client = made.clients["client-1"]
        node = msgspec.structs.replace(client.node, http_port=port)
        services = host_services(made.config, node, client.backend, membership_of(client, made.config))
        await services.start()
        try:
            async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:

                async def get(path: str) -> object:
                    async with http.get(path) as answer:
                        assert answer.status == 200
                        return await answer.json()

                body = {"Name": "web", "Port": 80, "Check": {"TTL": "60s", "Status": "passing"}}
                async with http.put("/v1/agent/service/register", json=body) as answer:
                    assert answer.status == 200
                async with asyncio.timeout(30):
                    while not (found := await get("/v1/health/state/warning")):  # noqa: ASYNC110
                        await asyncio.sleep(0.05)
                assert [row["Node"] for row in found] == ["client-1"]
                assert "the node's certificate expires in 9 days" in found[0]["Output"]
                assert len(await get("/v1/health/service/web?passing")) == 1, "a warning is no outage"
                (member,) = [one for one in await get("/v1/agent/members") if one["Name"] == "client-1"]
                assert "expires in 9 days" in member["Tags"]["warning"]
                metrics = {one["Name"]: one["Value"] for one in (await get("/v1/agent/metrics"))["Gauges"]}
                assert 9 * 86400 < metrics["lictor.tls.certificate_expires_seconds"] < 10 * 86400
        finally:
            await services.stop()
    assert len([one for one in caplog.messages if "client" not in one and "expires in 9 days" in one]) == 2, (
        "a node, a line"
    )


async def test_an_expired_certificate_is_logged_once_at_either_end(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path, servers=1, clients=1) as made:
        await made.clients.pop("client-1").stop()
        monkeypatch.setattr(pki, "NODE_DAYS", -1)
        monkeypatch.setattr(pki, "LONG_SKEW", datetime.timedelta(days=3))
        pki.issue_node_cert(made.config.tls_dir, "client-1", "client", "dc1")
        monkeypatch.setattr("node.agent.servers.node.request_renewal", AsyncMock(side_effect=Refused("refused")))
        await made.start_client("client-1")
        await eventually(lambda: len([line for line in caplog.messages if "reject this node's" in line]) == 1)
    lines = [line for line in caplog.messages if "expired" in line]
    for text in ("rejected a connection from", "the node's certificate expired"):
        assert len([line for line in lines if text in line]) == 1, (text, lines)


async def test_an_agent_compares_its_clock_with_the_servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ahead = SimpleNamespace(time=lambda: time.time() + 400)
    monkeypatch.setattr("node.agent.servers.server_link.time", ahead)
    async with cluster(tmp_path, servers=1, clients=1) as made:
        condition = made.clients["client-1"].node_warnings
        await eventually(lambda: condition.warnings()["clock"] != "")
        assert "the clock of client-1 is 400 s ahead of the servers'" in condition.warnings()["clock"]


def test_clock_skew_is_reported_once() -> None:
    clock = HostClock("client-1")
    now = time.time()
    clock.compare(now, now + OFFSET_S_MAX - 1, now + OFFSET_S_MAX - 1)
    assert clock.warning == ""
    clock.compare(now, now - 400, now - 398)
    assert "the clock of client-1 is 399 s behind the servers'" in clock.warning
    clock.compare(now + 1095 * 86400, now, now)
    assert "is 1095 days behind" in clock.warning
    clock.compare(now, now, now)
    assert clock.warning == ""


def test_the_servers_are_named_only_if_their_jump_explains_the_skew() -> None:
    clock = HostClock("client-1")
    now = time.time()
    jump_s = 40 * 86400
    for other_jump_s in (0, 3600):
        clock.compare(now + jump_s, now, now, other_jump_s)
        assert "jumped" not in clock.warning
        assert "synchronize its clock" not in clock.warning
    clock.compare(now + jump_s, now, now, jump_s)
    assert clock.warning.startswith("the servers' clocks have jumped ahead by 40 days, but that of client-1 has not")
    clock.compare(now + jump_s, now + jump_s, now + jump_s, jump_s)
    assert clock.warning == ""
