"""A proxy counts for a denial from its start until it is known to have ended."""

import os
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from node.agent.proxy_config.cache.sidecars import Phase
from node.agent.streams import proxy_ends
from node.agent.streams.connected import StreamOwner
from node.backend.port_probe import Port
from node.server.enforcement import survey
from raftstate.model.rows.catalog import SERF_HEALTH
from tests.support.nodes.enforcing import Site, site
from tests.support.promises import eventually

pytestmark = pytest.mark.slow

DENY = ("intentions", "create", "-replace", "-deny", "web", "db")
REVOKE = ("identity", "revoke", "-service", "job")
PROXY = "db-1-sidecar-proxy"
HAS_LEFT = f"client-1 ({PROXY}): the proxy has left the catalog"
QUICK_FAILURE = {"dc1": '[liveness]\nheartbeat = "200ms"\nnode_ttl = "1s"'}


async def start_both(mesh: Site) -> int:
    """Return the port of the proxy on client-1."""
    runner = await mesh.start("db-1")
    await mesh.start("db-2", "server-1")
    await mesh.enforced("intentions", "confirm", on="2 proxies")
    return runner.ports.public_port


async def deregister(mesh: Site) -> None:
    async def is_listed() -> bool:
        return PROXY in str(await mesh.dc1.get("/v1/catalog/node/client-1"))

    await mesh.dc1.put("/v1/agent/service/deregister/db-1", None, node="client-1")
    await eventually(is_listed, equals=False)


async def fail_agent(mesh: Site) -> None:
    async def has_failed() -> bool:
        checks = await mesh.dc1.get("/v1/health/node/client-1")
        return any(check["CheckID"] == SERF_HEALTH and check["Status"] == "critical" for check in checks)

    await mesh.dc1.stop("client-1")
    await eventually(has_failed)


async def leave(mesh: Site) -> None:
    await mesh.agent().leave()
    await mesh.dc1.stop("client-1")


async def remove_by_force(mesh: Site) -> None:
    await fail_agent(mesh)
    assert (await mesh.lictor("force-leave", "client-1"))[0] == 0


async def drain_without_agent(mesh: Site) -> None:
    await deregister(mesh)
    await mesh.enforced("intentions", "confirm", on="2 proxies")  # the agent has reported the draining proxy
    await fail_agent(mesh)


async def is_in_status(mesh: Site, text: str) -> bool:
    return text in " ".join((await mesh.lictor("status"))[1].split())


async def has_ended(mesh: Site) -> None:
    await eventually(lambda: mesh.agent().cache.file_of(PROXY).phase, equals=Phase.ENDED)  # type: ignore[union-attr]


@pytest.mark.parametrize("remove", [leave, remove_by_force, drain_without_agent])
async def test_a_removed_proxy_is_named_and_fails_a_denial_only_while_it_accepts_calls(
    tmp_path: Path, remove: Any
) -> None:
    async with site(tmp_path, settings=QUICK_FAILURE) as mesh:
        await start_both(mesh)
        await remove(mesh)
        await mesh.enforced("intentions", "confirm")
        assert f"{HAS_LEFT}, and still accepts calls" in await mesh.behind(*DENY)
        await eventually(lambda: is_in_status(mesh, f"not enforced by {PROXY} on client-1"))
        await mesh.silent("intentions", "create", "-deny", "web", "cache")

        await mesh.stop("db-1")
        for command in (DENY, REVOKE):
            code, output = await mesh.lictor(*command)
            assert (code, f"cannot confirm: {HAS_LEFT}" in output, "Enforced" in output) == (0, True, False), output

        await mesh.dc1.put("/v1/config", {"Kind": "mesh", "DrainTimeout": "0s"})
        await eventually(lambda: mesh.lictor("intentions", "confirm"), equals=(0, "Enforced on 1 proxy\n"))


async def test_a_leader_that_starts_from_a_snapshot_knows_the_removed_proxies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def has_snapshot() -> bool:
        replica = mesh.dc1.servers["server-1"].replica
        manager = replica._snapshot_manager
        manager.logged_changes = manager._entries
        replica._after_pump()  # counts the changes
        replica._after_pump()  # finds the server idle
        await eventually(lambda: not manager._writing)
        return manager.index > 0

    monkeypatch.setattr("raftstate.replica.snapshots.IDLE_S", 0.0)
    async with site(tmp_path) as mesh:
        await start_both(mesh)
        await leave(mesh)
        await mesh.stop("db-2")
        await eventually(has_snapshot)
        await mesh.dc1.stop("server-1")
        await mesh.dc1.start("server-1")
        assert f"{HAS_LEFT}, and still accepts calls" in await mesh.behind(*DENY)


async def test_a_removed_proxy_whose_port_was_silent_is_probed_only_briefly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def probe(_address: str, _port: int, timeout_s: float) -> Port:
        timeouts_s.append(timeout_s)
        return answer

    timeouts_s: list[float] = []
    answer = Port.UNKNOWN
    async with site(tmp_path) as mesh:
        await start_both(mesh)
        await leave(mesh)
        monkeypatch.setattr(survey, "probe_port", probe)
        for source in ("web", "job"):
            code, output = await mesh.lictor("intentions", "create", "-deny", source, "db")
            assert (code, HAS_LEFT in output) == (0, True), output
        assert (timeouts_s[0], {*timeouts_s[1:]}) == (survey.REMOVED_PROXY_PROBE_S, {survey.UNUSED_PORT_PROBE_S})

        answer = Port.ACCEPTS
        assert HAS_LEFT in await mesh.behind(*DENY)
        await mesh.behind(*DENY)
        assert timeouts_s[-1] == survey.REMOVED_PROXY_PROBE_S


@pytest.mark.parametrize("is_pid_visible", [False, True])
async def test_a_silent_port_does_not_end_a_process_that_the_agent_sees(
    monkeypatch: pytest.MonkeyPatch, *, is_pid_visible: bool
) -> None:
    async def probe(*_: object) -> Port:
        return Port.UNKNOWN

    monkeypatch.setattr(proxy_ends, "probe_port", probe)
    feed = SimpleNamespace(is_closed=False, proxy=SimpleNamespace(row=SimpleNamespace(address="", port=21000)))
    owner = StreamOwner(str(os.getpid()), 0.0)
    sidecar: Any = SimpleNamespace(
        feed=feed, owner=owner, unresponsive=False, draining=False, is_pid_visible=is_pid_visible
    )
    assert await proxy_ends.has_ended(sidecar, "127.0.0.1") is not is_pid_visible


async def test_a_new_leader_knows_the_removed_proxies_without_their_reports(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        await mesh.enforced("intentions", "confirm")
        await leave(mesh)
        await mesh.dc1.stop("server-1")
        await mesh.dc1.start("server-1")
        assert HAS_LEFT in await mesh.behind("intentions", "confirm", "db")


@pytest.mark.parametrize("is_deregistered", [False, True])
async def test_after_an_orderly_scale_down_a_denial_is_enforced(tmp_path: Path, *, is_deregistered: bool) -> None:
    async with site(tmp_path) as mesh:
        port = await start_both(mesh)
        if is_deregistered:
            await deregister(mesh)
        await mesh.stop("db-1")
        await eventually(lambda: mesh.lictor("intentions", "confirm"), equals=(0, "Enforced on 1 proxy\n"))
        await leave(mesh)
        with socket.create_server(("", port)):
            await mesh.enforced(*DENY)
            await mesh.enforced(*REVOKE)


async def test_a_removed_proxy_whose_port_another_instance_has_taken_has_ended(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        port = await start_both(mesh)
        await leave(mesh)
        await mesh.stop("db-1")
        with socket.create_server(("", port)):
            await mesh.register("cache-1", "server-1", Port=port)
            await mesh.enforced(*DENY)


@pytest.mark.parametrize("answer", [Port.ACCEPTS, Port.UNKNOWN])
async def test_a_proxy_that_was_seen_to_end_stays_so_whatever_its_port_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: Port
) -> None:
    async def probe(*_: object) -> Port:
        return answer

    async with site(tmp_path) as mesh:
        await start_both(mesh)
        await mesh.stop("db-1")
        await has_ended(mesh)
        monkeypatch.setattr("node.agent.applied_reports.probe_port", probe)
        await mesh.enforced(*DENY)
        await mesh.dc1.stop("client-1")
        await mesh.dc1.start("client-1")
        await mesh.enforced(*REVOKE)

        await mesh.start("db-1")
        await mesh.enforced("intentions", "confirm", on="2 proxies")
        mesh.sidecars["db-1"][0].stream.announce_takeover()  # it will not reconnect
        next(feed for _, feed in mesh.agent().streams.feeds()).close()
        await eventually(lambda: mesh.agent().streams.pid_of(PROXY), equals="")
        await mesh.behind("intentions", "create", "-deny", "job", "db")


async def test_a_proxy_that_is_deregistered_while_it_has_no_stream_still_counts(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        await start_both(mesh)
        mesh.sidecars["db-1"][0].stream.announce_takeover()  # it will not reconnect
        next(feed for _, feed in mesh.agent().streams.feeds()).close()
        await eventually(lambda: mesh.agent().streams.pid_of(PROXY), equals="")
        await deregister(mesh)
        await mesh.dc1.put("/v1/connect/intentions/exact?source=web&destination=db", {"Action": "deny"})
        code, output = await mesh.lictor("intentions", "confirm", "db", "-confirm-within=2s")
        assert (code, HAS_LEFT in output) == (7, True), output


async def test_confirm_fails_for_a_name_that_nothing_has(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        await mesh.register("cache-1", "server-1")
        await mesh.silent("intentions", "create", "web", "api")
        await mesh.dc1.put("/v1/config", {"Kind": "service-defaults", "Name": "queue"})
        await mesh.enforced("intentions", "confirm", "db", "db-1", "DB", "cache", "web", "api", "queue")
        code, output = await mesh.lictor("intentions", "confirm", "db", "dbb")
        assert (code, "has the name 'dbb'" in output, "Enforced" in output) == (1, True, False), output
        await deregister(mesh)
        await mesh.enforced("intentions", "confirm", "db")
