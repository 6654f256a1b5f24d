"""A rolling upgrade of the servers from each earlier release, under writes; afterwards old servers cannot rejoin."""

from __future__ import annotations

import asyncio
import shutil
import signal
import uuid
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import pytest

from node.agent.servers.backend import RpcBackend
from node.backend.interface import Backend
from node.backend.protocol.canary_rpcs import NewCanary, StartCanary
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import TransferLeader
from node.errors import NodeError, Refused
from node.server.node import ServerNode
from raftstate.model.levels import LEVEL
from raftstate.model.rows.catalog import KIND_CONNECT_PROXY, Node, ServiceInstance, ServiceProxy, TransparentProxy
from raftstate.model.rows.hosts import StoredJoinToken
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kv import Session
from raftstate.model.rows.peering import PENDING, Peering
from raftstate.state import commands as c
from raftstate.state.machine import StateMachine
from raftstate.state.request_ids import with_digest
from raftstate.storage.journal_format import decode_header
from tests.support.nodes.cluster import Cluster, make_config
from tests.support.nodes.released import LOWER_LEVEL_RELEASES, Agent, Release, agents, released, stored_digest
from tests.support.nodes.rolling_upgrade import NAMES, NEW, finalize, require_refusal, writing
from tests.support.promises import PATIENCE_S, eventually
from tests.support.state.newer import new_field, new_kind

pytestmark = pytest.mark.slow


async def write_changed_at_level_2(backend: RpcBackend, name: str) -> None:
    """Write commands whose results differ from feature level 2 on."""
    provider = {"Issuer": "sso", "JSONWebKeySet": {"Remote": {"URI": "https://sso.example/keys"}}}
    sources = [{"Name": "web", "Action": "allow"}]
    listeners = [{"Name": "web", "Port": 8080, "Protocol": "http"}]
    route = {
        "Parents": [{"Name": "edge"}],
        "Hostnames": [f"{name}.example"],
        "Rules": [{"Services": [{"Name": name}]}],
    }
    for command in (
        c.SetConfigEntry("service-defaults", name, {"Protocol": "http"}),
        c.SetConfigEntry("jwt-provider", name, provider),
        c.SetConfigEntry("service-intentions", name, {"JWT": {"Providers": [{"Name": name}]}, "Sources": sources}),
        c.UpsertIntention(Intention(id=str(uuid.uuid4()), source_name="api", destination_name=name, action="allow")),
        c.DeleteConfigEntry("jwt-provider", name),
        c.SetConfigEntry("api-gateway", "edge", {"Listeners": listeners}),
        c.SetConfigEntry("http-route", name, route),
    ):
        (await backend.apply(command, timeout_s=PATIENCE_S)).unwrap()


async def write_changed_at_level_3(backend: RpcBackend, name: str) -> None:
    """Write commands whose results differ from feature level 3 on."""

    def register(service: str, *, is_direct: bool = False, **fields: Any) -> Iterator[c.Command]:
        proxy = ServiceProxy(service, service, transparent_proxy=TransparentProxy(dialed_directly=is_direct))
        yield c.RegisterService(ServiceInstance(node, service, service, port=5432, **fields))
        sidecar = f"{service}-proxy"
        yield c.RegisterService(ServiceInstance(node, sidecar, sidecar, KIND_CONNECT_PROXY, port=20000, proxy=proxy))

    node, session = f"{name}-host", str(uuid.uuid4())
    tagged, direct, by_entry = (f"{name}-{kind}" for kind in ("tagged", "direct", "by-entry"))
    exports = [{"Name": tagged, "Consumers": [{"Peer": f"{name}-peer"}]}]
    for command in (
        c.RegisterNode(Node(node=node, address="192.0.2.1")),
        *register(tagged, tagged_addresses={"virtual": {"Address": "192.0.2.9", "Port": 80}}),
        *register(direct, is_direct=True),
        c.DeregisterService(node, f"{direct}-proxy"),
        c.SetConfigEntry("service-defaults", by_entry, {"TransparentProxy": {"DialedDirectly": True}}),
        *register(by_entry),
        c.DeregisterService(node, f"{by_entry}-proxy"),
        c.SessionCreate(Session(session, node, lock_delay=60 * 10**9, node_checks=())),
        c.KVLock(f"{name}-lock", b"", session),
        c.SessionDestroy(session),
        c.SetConfigEntry("exported-services", "default", {"Services": exports}),
    ):
        (await backend.apply(command, timeout_s=PATIENCE_S)).unwrap()


async def write_changed_at_level_6(backend: RpcBackend, name: str) -> None:
    """Start a rollout, which must not get thresholds yet."""
    service = f"{name}-shop"
    node = f"{name}-host"
    sidecar = ServiceInstance(node, "v1", "proxy", KIND_CONNECT_PROXY, port=20000, proxy=ServiceProxy(service))
    for command in (
        c.RegisterNode(Node(node=node, address="192.0.2.1")),
        c.RegisterService(sidecar),
        c.SetConfigEntry("service-defaults", service, {"Protocol": "http"}),
    ):
        (await backend.apply(command, timeout_s=PATIENCE_S)).unwrap()
    await call_operator(backend, StartCanary(service, NewCanary("version=v2"), request_id=name))


WRITE_CHANGED = {1: write_changed_at_level_2, 2: write_changed_at_level_3, 5: write_changed_at_level_6}
"""By the old release's level. Until all servers are upgraded, the old behaviour must hold."""


async def rejected_for_old_servers(backend: Backend, old: list[str]) -> None:
    """A write that needs the new level is rejected, and once the old servers respond, the error points to one."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            with pytest.raises(Refused, match="cannot be stored yet") as refused:
                await backend.apply(NEW)
            if any(f"{name} runs an older release" in str(refused.value) for name in (*old, "the leader")):
                return
            await asyncio.sleep(0.05)


async def state_of_all(servers: list[ServerNode], last_index: int) -> tuple[int, str]:
    """Return index and digest of the state that new servers agree on, once every server has the last write."""
    found: set[tuple[int, str]] = set()

    def agree() -> bool:
        lag = [entries for server in servers for entries in server.replica.status().lag.values()]
        machines = [cast(StateMachine, server.replica.machine) for server in servers]
        found.clear()
        found.update((machine.store.index, machine.digest()) for machine in machines)
        return len(found) == 1 and min(found)[0] >= last_index and not any(lag)

    await eventually(agree)
    return found.pop()


def stored_level(data_dir: Path) -> int:
    """Return the version of a server's newest journal segment."""
    decoded = decode_header(max((data_dir / "raft" / "journal").iterdir()).read_bytes())
    return decoded[0].version if decoded else 0


async def no_way_back(running: Cluster, tree: Path, old: dict[str, Agent], caplog: pytest.LogCaptureFixture) -> None:
    """A server of the last release takes no part any more, with its old disk or as a new member."""
    name = (await running.follower()).node.name
    config, data_dir = running.config, running.config.node(name).data_dir
    await eventually(lambda: stored_level(data_dir) == LEVEL)
    await running.stop_server(name)
    await require_refusal(tree, config, name)

    backend = (await running.leader()).backend
    await backend.operator("raft.remove_peer", {"id": name})
    shutil.rmtree(data_dir)
    caplog.clear()
    again = old[name] = Agent(tree, config.path, name)
    again.log.write_text("")
    # If it is slow to tell its level, it is added, and the others then reject its Raft connections.
    await eventually(lambda: f"{name} runs an older release of Lictor" in again.log.read_text() + caplog.text)
    assert not any(member.voter for member in (await running.leader()).replica.members() if member.id == name)
    await asyncio.to_thread(old.pop(name).end)
    server = await running.start_server(name)
    await eventually(lambda: server.level.current == LEVEL)


@pytest.mark.parametrize("release", LOWER_LEVEL_RELEASES, ids=lambda release: release.commit)
async def test_rolling_upgrade_under_writes(
    release: Release, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tree = released(release)
    running = Cluster(make_config(tmp_path, 3, 1))
    config = running.config
    with agents() as old, new_field(release.level + 1), new_kind(release.level + 1):
        try:
            for name in NAMES:
                old[name] = Agent(tree, config.path, name)
            client = (await running.start_client("client-1")).backend
            (await client.apply(c.KVSet("first"), timeout_s=PATIENCE_S)).unwrap()
            acknowledged: list[str] = []
            for name in NAMES:
                async with writing(client, name) as written:
                    await eventually(lambda: len(written) > 20)
                    if release.level in WRITE_CHANGED:
                        await WRITE_CHANGED[release.level](client, name)
                    await rejected_for_old_servers(client, list(old))
                    if name != NAMES[-1]:
                        await asyncio.to_thread(old.pop(name).end)
                        replica = (await running.start_server(name)).replica
                        await eventually(lambda new=replica: new.leader and new.applied_index > len(written))
                acknowledged += written

            # The only old server leads, and all the servers that it would ask know the new level.
            async with asyncio.timeout(PATIENCE_S):
                while any(server.replica.leader != NAMES[-1] for server in running.servers.values()):
                    with suppress(NodeError):
                        await call_operator(client, TransferLeader(NAMES[-1]))
                    await asyncio.sleep(0.05)
            await rejected_for_old_servers(client, list(old))
            for server in running.servers.values():
                await rejected_for_old_servers(server.backend, list(old))
                request_id = with_digest(server.node.name, "a-digest-that-old-servers-must-not-see")
                (await server.backend.apply(c.KVSet("retried"), request_id=request_id)).unwrap()
                if release.level >= 2:  # the row has fields that old servers lack, and only a server may write it
                    peering = Peering(f"{server.node.name}-peer", str(uuid.uuid4()), PENDING)
                    (await server.backend.apply(c.SetPeering(peering), timeout_s=PATIENCE_S)).unwrap()
            if release.level >= 3:
                for command in (c.AddJoinToken(StoredJoinToken("pool", 1), 0), c.AdmitHost("ab" * 8, "web", 1)):
                    (await server.backend.apply(command, timeout_s=PATIENCE_S)).unwrap()

            last = await client.apply(c.KVSet("last"), timeout_s=PATIENCE_S)
            state = await state_of_all(list(running.servers.values()), last.index)
            await asyncio.to_thread(old.pop(NAMES[-1]).end, signal.SIGKILL)
            assert await asyncio.to_thread(stored_digest, tree, config.node(NAMES[-1]).data_dir) == state
            assert {server.level.current for server in running.servers.values()} == {release.level}

            await running.start_server(NAMES[-1])
            await eventually(lambda: all(server.level.current == LEVEL - 1 for server in running.servers.values()))
            await finalize(client)
            (await client.apply(NEW, timeout_s=PATIENCE_S)).unwrap()
            await eventually(lambda: all(server.level.current == LEVEL for server in running.servers.values()))
            assert set(acknowledged) <= set((await client.query("kv.keys", {"prefix": ""}, mode="consistent")).value)

            await no_way_back(running, tree, old, caplog)
        finally:
            await asyncio.gather(*(node.stop() for node in (*running.clients.values(), *running.servers.values())))
