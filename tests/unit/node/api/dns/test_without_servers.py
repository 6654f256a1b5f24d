"""An agent without servers answers DNS from its cache, also after a restart."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from dnslib import RCODE

from node.agent.proxy_config.cache import dns as cache
from node.api.dns.server import DnsServer
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver
from node.config.settings import DnsSettings
from raftstate.state import commands
from tests.support.api.acl import ROOT, token_with
from tests.support.api.dns import RULES, LostServers, ask
from tests.support.api.http_api import Node, serving
from tests.support.promises import PATIENCE_S, eventually


class Host:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.servers = LostServers()
        self.tokens = AgentTokens()

    @asynccontextmanager
    async def running(self, max_stale_s: float = 3600, deny_offline_after_s: float = 0) -> AsyncIterator[Node]:
        tokens = TokenResolver(self.servers, management_secret=ROOT, deny_offline_after_s=deny_offline_after_s)
        self.access = AccessControl(tokens, self.tokens)
        async with serving(self.directory, backend=self.servers, access=self.access, cache_after_s=0.0) as node:
            settings = DnsSettings(max_stale_s=max_stale_s)
            self.dns = DnsServer(self.servers, node.agent, settings=settings)
            await self.dns.start("127.0.0.1", 0)
            try:
                yield node
            finally:
                await self.dns.stop()

    async def look_up(self, name: str = "db.service") -> str:
        reply = await ask(self.dns, f"{name}.consul")
        return str(reply.rr[0].rdata) if reply.rr else RCODE[reply.header.rcode]

    def files(self, folder: str) -> list[Path]:
        return list(self.directory.glob(f"agent/dns-cache/{folder}/*.cache"))


async def register(node: Node, service: str, address: str = "10.0.0.1") -> None:
    body = {"Node": "far", "Address": address, "Service": {"Service": service}}
    await node.put("/v1/catalog/register", body, headers={"X-Consul-Token": ROOT})


@pytest.fixture
async def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    """A stopped agent that has resolved a service and its node."""
    host = Host(tmp_path)
    await host.servers.use_root()
    host.tokens.set("dns", await token_with(host.servers, RULES))
    async with host.running() as node:
        for service in ("db", "hidden", "unused"):
            await register(node, service)
        assert await host.look_up() == await host.look_up("far.node") == "10.0.0.1"
    monkeypatch.setattr(cache, "LOAD_TIMEOUT_S", 0.01)
    monkeypatch.setattr(cache, "REFRESH_INTERVAL_S", 0.01)
    yield host
    await host.servers.close()


@pytest.mark.parametrize("is_behind", [False, True])
async def test_the_cache_answers_until_the_servers_return(host: Host, is_behind: bool) -> None:
    host.servers.stop()
    host.servers.is_behind = is_behind
    async with host.running() as node:
        assert await host.look_up() == await host.look_up("far.node") == "10.0.0.1"
        assert await host.look_up("hidden.service") == "NXDOMAIN"
        host.servers.is_behind = False
        assert await host.look_up("unused.service") == "SERVFAIL"

        host.servers.resume()
        await register(node, "db", "10.0.0.2")
        async with asyncio.timeout(PATIENCE_S):
            while await host.look_up() != "10.0.0.2":
                pass


@pytest.mark.parametrize("limit", ["max_stale_s", "deny_offline_after_s"])
async def test_a_restart_does_not_reset_the_limits_on_age(host: Host, limit: str) -> None:
    host.servers.stop()
    async with host.running(**{limit: 1e-6}):
        assert await host.look_up() == "SERVFAIL"


async def test_another_token_does_not_get_the_saved_permissions(host: Host) -> None:
    host.servers.stop()
    host.tokens.set("dns", "another")
    async with host.running():
        assert await host.look_up() == "SERVFAIL"


async def test_a_restart_does_not_revive_a_deleted_token(host: Host) -> None:
    async with host.running():
        accessor_id = (await host.access.principal("", "dns")).accessor_id
        (await host.servers.apply(commands.DeleteToken(accessor_id))).unwrap()
        await eventually(lambda: accessor_id.encode() not in host.files("state")[0].read_bytes())
    host.servers.stop()
    async with host.running():
        assert await host.look_up() == "SERVFAIL"


async def test_unused_names_expire_only_with_a_leader(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "RETENTION_S", 0.0)
    monkeypatch.setattr(cache, "REFRESH_INTERVAL_S", 0.0)
    host.servers.stop()
    async with host.running():
        assert await host.look_up() == "10.0.0.1"
        assert host.files("views")
        host.servers.resume()
        await eventually(lambda: not host.files("views"))
