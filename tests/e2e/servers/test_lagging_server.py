"""Requests through a follower that applies nothing, but still responds. The simulation has real slow disks."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import AsyncMock

import pytest

from node.agent.servers.backend import RpcBackend
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver, hash_secret, using_token
from node.backend.protocol import wire
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import GetAutopilotSettings, TransferLeader
from node.errors import NodeError, NoLeader, Refused
from node.server.acl_management.acl_writes import write_acl
from node.server.backend import lag_monitor
from node.server.node import ServerNode
from raftstate.model.levels import LEVEL
from raftstate.model.reason_codes import TOKEN_NOT_FOUND, TOKEN_OUTDATED, TOKEN_UNVERIFIED
from raftstate.model.rows.acl import Policy, Token
from raftstate.model.rows.catalog import Node
from raftstate.model.rows.kv import Session
from raftstate.state import commands as c
from tests.support.api.acl import ask
from tests.support.api.http_api import serving
from tests.support.nodes.cluster import Cluster, cluster
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

CALM = '[raft]\nelection_timeout_min = "3s"\nelection_timeout_max = "4s"\n'
NOTICES_CUT_OFF_S = 7
"""The manual's limit. A request can fail sooner, once the other servers are known to be down."""
SECRET = "0b0e6c5d-3a55-4d0c-9c53-6a1f7e1c2d3b"
ALL = 'key_prefix "" { policy = "write" }\nnode_prefix "" { policy = "read" }\nacl = "write"\noperator = "read"'


class Scene(NamedTuple):
    made: Cluster
    leader: ServerNode
    follower: ServerNode
    agent: RpcBackend
    """It is connected to the follower."""

    async def set_rules(self, rules: str) -> None:
        (await self.leader.backend.apply(c.UpsertPolicy(Policy("policy", "policy", rules=rules)))).unwrap()

    async def freeze(self) -> None:
        await eventually(lambda: self.follower.backend.lag.may_serve)  # one that freezes during its start never does
        await self.follower.backend.catch_up(self.leader.replica.applied_index)
        self.follower.replica._core.apply_committed = lambda: False


@asynccontextmanager
async def scene(directory: Path) -> AsyncIterator[Scene]:
    async with cluster(directory, clients=1, extra=f"acl_enabled = true\n{CALM}") as made:
        leader = await made.leader()
        follower = await made.follower()
        await eventually(lambda: follower.level.current == LEVEL)
        agent = made.clients["client-1"].backend
        while (connection := await agent.link.connection(PATIENCE_S)).peer.node != follower.node.name:
            agent.link.move(connection, "the test needs another server")
        found = Scene(made, leader, follower, agent)
        await found.set_rules(ALL)
        (
            await leader.backend.apply(c.UpsertToken(Token("token", hash_secret(SECRET), policies=("policy",))))
        ).unwrap()
        await leader.backend.apply(c.KVSet("a", b"first"))
        yield found


@pytest.fixture
def unnoticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the follower from finding out that it is behind, as in the first seconds."""
    monkeypatch.setattr(lag_monitor, "INTERVAL_S", 3600)


@pytest.mark.usefixtures("unnoticed")
@pytest.mark.parametrize("through", ["follower", "agent"])
async def test_the_api_follows_the_leaders_version_of_a_token(tmp_path: Path, through: str) -> None:
    async with scene(tmp_path) as found:
        backend: Any = found.agent if through == "agent" else found.follower.backend
        access = AccessControl(TokenResolver(backend), AgentTokens())
        async with serving(tmp_path / "api", backend=backend, access=access) as api:
            for _ in range(2):  # an agent then caches the token
                assert (await ask(api, "GET", "/v1/kv/a", SECRET))[0] == 200
            await found.freeze()
            await found.set_rules('key "b" { policy = "write" }')
            assert (await ask(api, "PUT", "/v1/kv/a", SECRET, data=b"denied"))[0] == 403
            assert (await ask(api, "GET", "/v1/kv/a", SECRET))[0] == 403
            assert (await ask(api, "PUT", "/v1/kv/b", SECRET, data=b"still permitted"))[:2] == (200, "true")
        rows = found.leader.replica.machine.store.kv.rows
        assert (rows["a"].value, rows["b"].value) == (b"first", b"still permitted")


@pytest.mark.usefixtures("unnoticed")
@pytest.mark.parametrize(
    ("method", "path"),
    [("PUT", "kv/a"), ("GET", "catalog/nodes"), ("GET", "operator/autopilot/configuration"), ("GET", "snapshot")],
)
async def test_the_api_of_a_follower_rejects_a_deleted_token(tmp_path: Path, method: str, path: str) -> None:
    async with scene(tmp_path) as found:
        backend: Any = found.follower.backend
        access = AccessControl(TokenResolver(backend), AgentTokens())
        async with serving(tmp_path / "api", backend=backend, access=access) as api:
            assert (await ask(api, method, f"/v1/{path}", SECRET))[0] == 200
            await found.freeze()
            await found.leader.backend.apply(c.DeleteToken("token"))
            assert (await ask(api, method, f"/v1/{path}", SECRET))[:2] == (403, "ACL not found")


@pytest.mark.usefixtures("unnoticed")
async def test_an_agent_that_checks_nothing_gains_nothing_from_a_lagging_server(tmp_path: Path) -> None:
    async with scene(tmp_path) as found:
        agent = found.agent
        await found.freeze()
        await found.leader.backend.apply(c.RegisterNode(Node(node="other", address="10.0.0.9")))
        (await found.leader.backend.apply(c.SessionCreate(Session("new", "other", node_checks=())))).unwrap()
        with using_token(SECRET), pytest.raises(Refused, match="session:write"):
            await agent.apply(c.SessionDestroy("new"))
        await found.leader.backend.apply(c.DeleteToken("token"))
        requests = (
            lambda: agent.apply(c.KVSet("a", b"denied")),
            lambda: write_acl(agent, SECRET, c.UpsertToken(Token("second", hash_secret("second")))),
            lambda: agent.query("kv.get", {"key": "a"}),
            lambda: call_operator(agent, GetAutopilotSettings()),
            lambda: anext(agent.snapshot_save()),
        )
        for request in requests:
            with using_token(SECRET), pytest.raises(Refused) as denial:
                await request()
            assert denial.value.reason in (TOKEN_NOT_FOUND, TOKEN_UNVERIFIED)


@pytest.mark.parametrize("to_leader", [False, True])
async def test_an_agent_gains_nothing_by_naming_the_version_of_a_deleted_token(
    tmp_path: Path, to_leader: bool
) -> None:
    async with scene(tmp_path) as found:
        server = found.leader if to_leader else found.follower
        while (connection := await found.agent.link.connection(PATIENCE_S)).peer.node != server.node.name:
            found.agent.link.move(connection, "the test needs another server")
        principal = await TokenResolver(found.leader.backend).resolve(SECRET)
        claims: dict[str, Any] = {"token": SECRET, "token_versions": ((hash_secret(SECRET), principal.version),)}
        calls = [
            (wire.QUERY, wire.QueryRequest("kv.get", {"key": "a"}, **claims)),
            (wire.APPLY, wire.ApplyRequest("", wire.encode_command(c.KVSet("b")), **claims)),
            (wire.QUERY, wire.QueryRequest("kv.get", {"key": "a"}, "stale", **claims)),
        ]
        for method, request in calls:  # the servers then cache the token
            await connection.call(method, wire.encode(request), PATIENCE_S)
        await server.backend.catch_up((await found.leader.backend.apply(c.DeleteToken("token"))).index)
        for method, request in calls:
            with pytest.raises(NodeError) as denial:
                await connection.call(method, wire.encode(request), PATIENCE_S)
            assert denial.value.reason in (TOKEN_OUTDATED, TOKEN_NOT_FOUND)


@pytest.mark.usefixtures("unnoticed")
@pytest.mark.parametrize("through", ["follower", "agent"])
async def test_the_leader_authorizes_in_place_of_the_api_with_the_token_alone(tmp_path: Path, through: str) -> None:
    async with scene(tmp_path) as found:
        backend: Any = found.agent if through == "agent" else found.follower.backend
        await found.set_rules('node "other" { policy = "write" }')
        await eventually(lambda: found.agent.link.level == LEVEL)
        await found.freeze()
        backend.query = AsyncMock(wraps=backend.query)
        access = AccessControl(TokenResolver(backend), AgentTokens())
        async with serving(tmp_path / "api", backend=backend, access=access) as api:

            async def register(node: str) -> tuple[int, str]:
                body = {"Node": node, "Address": "127.0.0.9"}
                return (await ask(api, "PUT", "/v1/catalog/register", SECRET, json=body))[:2]

            assert await register("other") == (200, "true")
            assert ("catalog.node", {"node": "other"}) not in [call.args for call in backend.query.call_args_list]
            status, text = await register("client-1")  # the agent's certificate would permit it
            assert status == 403
            assert text.endswith("lacks permission 'node:write' on \"client-1\"")
            found.leader.backend.writes._authorize = None  # as if it had ACLs disabled
            assert (await register("client-1"))[0] == 403
            assert (await register("other"))[0] == 200


async def test_a_busy_agent_calls_the_leader_and_follows_it(tmp_path: Path) -> None:
    async with scene(tmp_path) as found:
        link = found.agent.link
        versions = itertools.count()

        def connections(server: ServerNode) -> int:
            return sum(connection.peer.node == "client-1" for connection in server.listener.connections)

        async def write_until_direct(server: ServerNode) -> None:
            async with asyncio.timeout(PATIENCE_S):
                while (direct := link.leader.connection_for_call()) is None or direct.peer.node != server.node.name:
                    with using_token(SECRET):  # applying one twice would fail its condition
                        assert (await found.agent.apply(c.KVCas(f"new/{next(versions)}", b"", 0))).unwrap()

        await write_until_direct(found.leader)
        await eventually(lambda: (connections(found.follower), connections(found.leader)) == (1, 1))
        (third,) = (server for server in found.made.servers.values() if server not in (found.leader, found.follower))
        writes = asyncio.create_task(write_until_direct(third))
        await call_operator(found.leader.backend, TransferLeader(third.node.name))
        await writes
        await eventually(lambda: (connections(found.leader), connections(third)) == (0, 1))
        await found.made.clients.pop("client-1").stop()
        await eventually(lambda: not connections(third))


async def test_a_subscription_moves_to_the_leader_and_back(tmp_path: Path) -> None:
    async with scene(tmp_path) as found:
        events = found.follower.backend.subscribe("catalog.nodes")

        async def register(name: str) -> None:
            await found.leader.backend.apply(c.RegisterNode(Node(node=name, address="10.0.0.9")))
            async with asyncio.timeout(PATIENCE_S):
                while name not in (await anext(events)).upserts:
                    pass

        await register("before")
        await found.freeze()
        await register("behind")
        del found.follower.replica._core.apply_committed
        await eventually(lambda: not found.follower.backend.lag.is_behind)
        assert "behind" in (await anext(events)).upserts
        assert not found.follower.core.peers.cached(found.leader.node.name, found.leader.node.rpc_endpoint)._streams
        await register("after")
        await events.aclose()


async def test_the_leader_serves_stale_reads_until_it_is_lost(tmp_path: Path) -> None:
    async with scene(tmp_path) as found:
        backend = found.follower.backend
        await found.freeze()
        index = (await backend.query("kv.get", {"key": "a"}, mode="stale")).index
        watch = asyncio.create_task(backend.query("kv.get", {"key": "a"}, mode="stale", min_index=index, wait_s=600))
        await found.leader.backend.apply(c.KVSet("a", b"second"))
        changed = await asyncio.wait_for(watch, PATIENCE_S)
        assert changed.value["Value"] == b"second"
        assert backend.contact().last_contact_ms >= 1000 * lag_monitor.BEHIND_AFTER_S

        holder = asyncio.create_task(backend.query("kv.get", {"key": "none"}, min_index=1, wait_s=600))
        for name in [name for name, server in found.made.servers.items() if server is not found.follower]:
            found.made.servers[name].replica.membership.transfer_leadership = lambda **_: asyncio.sleep(0)
            await found.made.stop_server(name)
        with pytest.raises(NoLeader):
            await asyncio.wait_for(holder, PATIENCE_S)
        await eventually(lambda: backend.lag.waits.is_cut_off, NOTICES_CUT_OFF_S)
        assert (await backend.query("kv.get", {"key": "a"}, mode="stale")).value["Value"] == b"first"
