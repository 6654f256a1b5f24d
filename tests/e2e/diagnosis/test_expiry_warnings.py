"""``lictor status`` warns before a credential that is in use expires."""

import asyncio
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import jwt
import pytest

from node.server.keys import automatic_rotation
from tests.support.diagnosis.advice import commands_in
from tests.support.gateways.ingress import certificate_for
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.peering import clusters
from tests.support.nodes.small_mesh import poll
from tests.support.promises import eventually
from tests.support.sidecars.linked_mesh import Workload
from tests.support.timing.clocks import set_day

pytestmark = pytest.mark.slow

DAY_S = 86_400


async def findings(cluster: Datacenter) -> list[tuple[str, str, str]]:
    rows = (await cluster.get("/v1/mesh/status?fresh"))["Troubles"]
    return sorted((row["Code"], row["Severity"], row["Text"].partition(" expire")[0]) for row in rows)


async def advised(cluster: Datacenter) -> list[list[str]]:
    rows = (await cluster.get("/v1/mesh/status?fresh"))["Troubles"]
    return [words for row in rows for words in commands_in(row["Remedy"])]


async def run(cluster: Datacenter, *words: str) -> None:
    environment = {
        "CONSUL_HTTP_ADDR": cluster.config.node("server-1").http_endpoint,
        "CONSUL_HTTP_TOKEN": cluster.token,
    }
    await asyncio.to_thread(subprocess.run, [sys.executable, "-m", "cli", *words], env=environment, check=True)


async def test_only_tokens_in_use_are_reported(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={"acl": True}) as made, AsyncExitStack() as stack:
        us, management = made["us"], made["us"].token
        body = {"Policies": [{"Name": "global-management"}], "ExpirationTTL": "1h"}
        sidecar, agent, _unused = [(await us.put("/v1/acl/token", body))["SecretID"] for _ in range(3)]
        await Workload(stack, us, "api").start()
        us.token = sidecar
        await Workload(stack, us, "web").start()
        us.token = management
        await us.put("/v1/agent/token/dns", {"Token": agent})
        users = ("the agent (dns)", "the registration of web-1", "the sidecar of web-1")
        expected = [("acl-token-expires", "warning", f"the ACL token of {user} on server-1") for user in users]
        await poll(lambda: findings(us), lambda found: found == expected)
        assert (await us.request("GET", "/v1/mesh/traffic", token="anonymous")).json()["ExpiringTokens"] == []

        assert await advised(us) == [["acl", "set-agent-token", "dns", "SECRET"]]
        await run(us, "acl", "set-agent-token", "dns", management)
        await poll(lambda: findings(us), lambda found: found == expected[1:])


async def test_both_cas_can_be_rotated_by_hand_after_they_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(automatic_rotation, "INTERVAL_S", 3600.0)
    async with clusters(tmp_path, us={}) as made:
        us = made["us"]
        await eventually((await us.leader()).certificates.ca)
        set_day(monkeypatch, 3700)
        commands = [["ca", "rotate"], ["tls", "ca", "rotate"]]
        await poll(lambda: advised(us), lambda found: all(words in found for words in commands))
        for words in commands:
            await run(us, *words)
        await poll(lambda: findings(us), lambda found: found == [])


async def test_gauges_follow_an_automatic_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def days() -> list[int]:
        gauges = (await made["us"].get("/v1/agent/metrics"))["Gauges"]
        return sorted(round(row["Value"] / DAY_S) for row in gauges if row["Name"].startswith("lictor.ca."))

    async with clusters(tmp_path, us={}) as made:
        await poll(days, lambda found: found == [2434, 2434, 3650, 3650])
        set_day(monkeypatch, 2650)
        await poll(days, lambda found: found == [1000, 1000, 2434, 2434, 3650, 3650])


async def test_the_jwt_of_a_kubernetes_auth_method(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={"acl": True}) as made:
        now, us = int(time.time()), made["us"]
        claims: dict[str, dict[str, Any]] = {
            "soon": {"exp": now + 3600}, "past": {"exp": now - 1}, "later": {"exp": now + 30 * DAY_S}, "never": {},
            "malformed": {"exp": "tomorrow"},
        }  # fmt: skip
        for name, payload in claims.items():
            config = {"Host": "https://127.0.0.1:6443", "CACert": certificate_for("127.0.0.1").certificate}
            config["ServiceAccountJWT"] = jwt.encode(payload, "k" * 32)
            await us.put("/v1/acl/auth-method", {"Name": name, "Type": "kubernetes", "Config": config})
        assert await findings(us) == [
            ("reviewer-jwt-expires", "problem", "the ServiceAccountJWT of auth method past"),
            ("reviewer-jwt-expires", "warning", "the ServiceAccountJWT of auth method soon"),
        ]
