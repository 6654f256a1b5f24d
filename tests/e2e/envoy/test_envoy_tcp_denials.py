"""A denied TCP caller gets nothing from the app behind Envoy, or else the command does not say so."""

import asyncio
import json
import socket
from pathlib import Path
from typing import Any

import pytest

from node.api.envoy import tcp_admission, types
from raftstate.model.values.caller_name import caller_name, hashed_label
from tests.support.envoy.pair import DENY, SHORT_DRAIN, Pair, pair
from tests.support.envoy.sidecars import GREETING, call
from tests.support.ports import free_ports
from tests.support.promises import eventually

pytestmark = pytest.mark.slow

DENY_SECOND = ("intentions", "create", "-deny", "web:web-2", "db")
OWN_PROXY = types.extension(
    "own", "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy", stat_prefix="own", cluster=types.LOCAL_APP
)
OWN_FILTERS = {"envoy_public_listener_json": json.dumps({"filter_chains": [{"filters": [OWN_PROXY]}]})}


@pytest.mark.parametrize("flags", [SHORT_DRAIN, ()], ids=["short drain", "default drain"])
async def test_a_denied_instance_hears_nothing_and_the_others_keep_their_calls(
    tmp_path: Path, flags: tuple[str, ...]
) -> None:
    async with pair(tmp_path) as proxies:
        await proxies.start_by_hand("--disable-hot-restart", *flags)
        await proxies.open_call()
        second = await proxies.tls_of("web-2")
        line = await proxies.open_call()
        assert await asyncio.to_thread(proxies.first_words, second) == GREETING
        await proxies.mesh.enforced(*DENY_SECOND)
        for name in (None, caller_name("web", "web-1"), caller_name("web", "web-2")):
            assert await asyncio.to_thread(proxies.first_words, second, name) == b"", name
        assert await asyncio.to_thread(line.ask)
        assert await asyncio.to_thread(call, proxies.upstream) == b"one hello\n"
        await eventually(lambda: last_refusals(proxies), equals=["denied"])
        await proxies.mesh.lictor("intentions", "delete", "web:web-2", "db")
        await eventually(lambda: asyncio.to_thread(proxies.first_words, second), equals=GREETING)
        assert await asyncio.to_thread(line.ask)


async def last_refusals(proxies: Pair) -> list[str]:
    traffic = await proxies.mesh.dc1.get("/v1/mesh/traffic")
    return [row["RefusedBy"]["Reason"] for row in traffic["Pairs"] if row["Destination"] == "db"]


@pytest.mark.parametrize(
    ("config", "missing_key", "cause"),
    [(OWN_FILTERS, "", "envoy_public_listener_json"), ({}, tcp_admission.METADATA_KEY, "a new bootstrap")],
)
async def test_a_denied_instance_that_can_still_listen_is_not_confirmed(
    tmp_path: Path, config: dict[str, str], missing_key: str, cause: str
) -> None:
    async with pair(tmp_path, Config=config) as proxies:
        await proxies.start_by_hand("--disable-hot-restart", *SHORT_DRAIN, without=missing_key)
        await proxies.open_call()
        second = await proxies.tls_of("web-2")
        code, output = await proxies.mesh.lictor(*DENY_SECOND, "-confirm-within=20s")
        assert await asyncio.to_thread(proxies.first_words, second) == GREETING
        assert (code, "Enforced on" in output, cause in output) == (0, False, True), output
        await proxies.mesh.lictor("intentions", "delete", "web:web-2", "db")
        await proxies.mesh.enforced(*DENY)
        assert await asyncio.to_thread(proxies.first_words, second) == b""


@pytest.mark.parametrize(
    "proxy",
    [{}, {"Config": {"caller_address": "remote"}}, {"LocalServiceAddress": "localhost"}],
    ids=["plain", "source address", "hostname"],
)
async def test_the_default_drain_time_keeps_no_denied_call(tmp_path: Path, proxy: dict[str, Any]) -> None:
    async with pair(tmp_path, **proxy) as proxies:
        await proxies.start_by_hand("--disable-hot-restart")
        before = await proxies.open_call()
        await proxies.mesh.dc1.put(
            "/v1/config", {"Kind": "service-defaults", "Name": "db", "LocalConnectTimeoutMs": 4321}
        )
        await proxies.mesh.enforced("intentions", "confirm", "db")
        after = await proxies.open_call()
        assert await asyncio.to_thread(before.ask)
        await proxies.mesh.enforced(*DENY)
        assert [await asyncio.to_thread(line.ask) for line in (before, after)] == [b"", b""]


@pytest.mark.parametrize(
    ("defaults", "cause"),
    [
        ({"MaxInboundConnections": 100}, "may keep open connections"),
        ({"Protocol": "http"}, "cannot close an open HTTP stream"),
    ],
)
async def test_a_long_drain_is_not_confirmed_where_no_check_closes_calls(
    tmp_path: Path, defaults: dict[str, Any], cause: str
) -> None:
    async with pair(tmp_path) as proxies:
        await proxies.mesh.dc1.put("/v1/config", {"Kind": "service-defaults", "Name": "db", **defaults})
        proxies.connect_envoy("--concurrency", "1", "--drain-time-s", "600")
        await eventually(lambda: proxies.has_logged("is ready"))
        code, output = await proxies.mesh.lictor(*DENY, "-confirm-within=20s")
        assert (code, "Enforced on" in output, cause in output) == (0, False, True), output
        assert "--drain-time-s 1" in output
        assert "proxy-behind" not in (await proxies.mesh.lictor("status", "-json"))[1]


async def test_calls_pass_if_the_socket_for_the_checks_is_taken(tmp_path: Path) -> None:
    async with pair(tmp_path) as proxies:
        domain = (await proxies.mesh.dc1.get("/v1/agent/connect/ca/roots"))["TrustDomain"]
        taken = proxies.stack.enter_context(socket.socket(socket.AF_UNIX))
        taken.bind("\0lictor-" + hashed_label(domain, "server-1", "db-1-sidecar-proxy"))
        await proxies.start_by_hand("--disable-hot-restart")
        await proxies.cannot_confirm(await proxies.open_call(), "drain time")


async def test_a_revocation_is_not_confirmed_for_the_upstreams_of_a_long_drain(tmp_path: Path) -> None:
    async with pair(tmp_path, Upstreams=[{"DestinationName": "web", "LocalBindPort": free_ports(1)[0]}]) as proxies:
        await proxies.start_by_hand("--disable-hot-restart")
        await proxies.open_call()
        await proxies.mesh.enforced(*DENY)
        _, output = await proxies.mesh.lictor("identity", "revoke", "-service", "other", "-confirm-within=20s")
        assert "calls to upstreams" in output
