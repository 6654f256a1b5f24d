"""What the DNS cache may still serve after a name went unused, a token changed, or the servers returned."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from node.agent.proxy_config.cache import dns, files
from node.agent.proxy_config.cache.dns import REFRESH_INTERVAL_S, DnsCache
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver
from node.backend.state_reads.live_views import Views
from node.config.agent_options import AgentOptions
from node.errors import NodeError, Refused
from raftstate.acl import READ
from raftstate.model.rows.catalog import Node
from raftstate.state import commands as c
from tests.support.api.acl import token_with
from tests.support.api.dns import RULES, LostServers
from tests.support.timing.virtual_time import VirtualClock, in_virtual_time, loop_clock

DAY_S = 86_400.0
RETENTION_S = 10 * REFRESH_INTERVAL_S


class Host:
    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self.tokens = AgentTokens()
        self.wall_clock = VirtualClock()
        monkeypatch.setattr(dns, "time", self.wall_clock)
        monkeypatch.setattr(dns, "RETENTION_S", RETENTION_S)
        monkeypatch.setattr(files, "write_private", _write_unsynced)
        self.servers = LostServers()

    async def write(self, command: c.Command) -> None:
        (await self.servers.apply(command)).unwrap()

    @asynccontextmanager
    async def running(self, *, default_allow: bool = False) -> AsyncIterator[DnsCache]:
        self.wall_clock.time = loop_clock().time
        views = Views(self.servers)
        self.access = AccessControl(TokenResolver(self.servers, default_allow=default_allow), self.tokens)
        options = AgentOptions("n1", "127.0.0.1", self._directory)
        self.cache = DnsCache(options, self.servers, views, self._directory, self.access)
        await self.cache.start()
        yield self.cache
        await self.cache.stop()
        await views.close()

    async def nodes(self, max_stale_s: float = DAY_S) -> list[str]:
        return list((await self.cache.newest(self.cache.use("catalog.nodes", {}), max_stale_s)).rows)

    async def may_read(self, service: str = "web") -> bool:
        return (await self.cache.principal(self.access)).authorizer.allows("service", service, READ)


def _write_unsynced(path: Path, data: bytes) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(tmp_path, monkeypatch)


@pytest.mark.parametrize("is_reused", [False, True], ids=["looked up", "its reply is reused"])
@in_virtual_time
async def test_only_uninterrupted_idling_evicts_a_view(host: Host, is_reused: bool) -> None:
    async with host.running() as cache:
        cached = cache.use("catalog.nodes", {})
        for _ in range(2):
            await asyncio.sleep(0.7 * RETENTION_S)
            assert cached.reuse() if is_reused else cache.use("catalog.nodes", {}) is cached
        await asyncio.sleep(RETENTION_S + REFRESH_INTERVAL_S)
        assert not cached.reuse(), "it no longer follows the catalog"
        await host.write(c.RegisterNode(Node("new", "10.0.0.1")))
        await asyncio.sleep(1)
        assert await host.nodes() == ["new"]
        returned = cache.use("catalog.nodes", {})
        await asyncio.sleep(RETENTION_S + REFRESH_INTERVAL_S)
        assert not returned.reuse()


@in_virtual_time
async def test_a_node_that_was_deleted_during_a_restart_is_served_only_until_the_servers_return(host: Host) -> None:
    await host.write(c.RegisterNode(Node("old", "10.0.0.1")))
    async with host.running():
        assert await host.nodes() == ["old"]
    await host.write(c.DeregisterNode("old"))
    host.servers.stop()
    async with host.running() as cache:
        cached = cache.use("catalog.nodes", {})
        await asyncio.sleep(2 * RETENTION_S)
        assert (await host.nodes(), cached.reuse()) == (["old"], False)
        host.servers.resume()
        await asyncio.sleep(1)
        assert (await host.nodes(), cached.reuse()) == ([], True)
    host.servers.stop()
    async with host.running():
        assert await host.nodes() == []


@in_virtual_time
async def test_the_files_age_from_the_last_contact_with_a_leader(host: Host) -> None:
    async with host.running():
        await host.nodes()
        await asyncio.sleep(0.8 * RETENTION_S)
        host.servers.stop()
        await asyncio.sleep(500)
        host.cache.use("catalog.services", {})
    async with host.running():
        assert await host.nodes(max_stale_s=600) == []
        with pytest.raises(NodeError, match="no current data"):
            await host.nodes(max_stale_s=400)


@in_virtual_time
async def test_a_first_lookup_just_before_the_agent_learns_of_the_leader_survives_a_restart(host: Host) -> None:
    await host.write(c.RegisterNode(Node("db", "10.0.0.1")))
    await asyncio.sleep(2 * DAY_S)
    async with host.running():
        with patch.object(DnsCache, "_has_leader", False):
            assert await host.nodes() == ["db"]
        await asyncio.sleep(2)
    host.servers.stop()
    async with host.running():
        assert await host.nodes() == ["db"]


@in_virtual_time
async def test_a_permission_that_was_revoked_between_lookups_stays_revoked(host: Host) -> None:
    host.tokens.set("dns", await token_with(host.servers, RULES))
    policy = next(row for row in host.servers.machine.store.acl_policies.rows.values() if row.rules == RULES)
    async with host.running():
        await host.nodes()
        assert await host.may_read()
        await host.write(c.UpsertPolicy(replace(policy, rules='service "db" { policy = "read" }')))
        await asyncio.sleep(REFRESH_INTERVAL_S + 1)
    host.servers.stop()
    async with host.running(default_allow=True):
        assert (await host.may_read("db"), await host.may_read("web")) == (True, False)


@in_virtual_time
async def test_the_saved_permissions_end_when_the_servers_return(host: Host) -> None:
    host.tokens.set("dns", await token_with(host.servers, RULES))
    async with host.running() as cache:
        await host.nodes()
        accessor_id = (await cache.principal(host.access)).accessor_id
    await host.write(c.DeleteToken(accessor_id))
    host.servers.stop()
    async with host.running():
        assert await host.may_read()
        host.servers.resume()
        with pytest.raises(Refused, match="ACL not found"):
            await host.may_read()
        host.servers.stop()
        with pytest.raises(Refused):
            await host.may_read()


@in_virtual_time
async def test_a_saved_token_still_expires(host: Host) -> None:
    host.tokens.set("dns", await token_with(host.servers, RULES, expiration_time="2999-01-01T00:00:00Z"))
    async with host.running():
        await host.nodes()
        assert await host.may_read()
    host.servers.stop()
    async with host.running():
        assert await host.may_read()
        host.wall_clock.time = lambda: 1e11
        with pytest.raises(Refused):
            await host.may_read()
