"""A rolling upgrade of the servers from the previous release, under writes; afterwards old servers cannot rejoin."""

import asyncio
import shutil
import signal
from contextlib import suppress
from pathlib import Path
from typing import cast

import pytest

from node.agent.servers.backend import RpcBackend
from node.backend.interface import Backend
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import TransferLeader
from node.errors import NodeError, Refused
from node.server.node import ServerNode
from raftstate.model.levels import LEVEL
from raftstate.state import commands as c
from raftstate.state.machine import StateMachine
from raftstate.state.request_ids import with_digest
from raftstate.storage.journal_format import decode_header
from tests.support.nodes.cluster import Cluster, make_config
from tests.support.nodes.released import PREVIOUS, Agent, agents, released, stored_digest
from tests.support.nodes.rolling_upgrade import NAMES, NEW, finalize, require_refusal, writing
from tests.support.promises import PATIENCE_S, eventually
from tests.support.state.newer import new_field, new_kind

pytestmark = pytest.mark.slow


async def write_changed_at_level_10(backend: RpcBackend, name: str) -> None:
    """Write commands whose results differ from feature level 10 on. Until then, the old results must hold."""
    provider = {"Issuer": "sso", "JSONWebKeySet": {"Remote": {"URI": "https://sso.example/keys"}}}
    entry = {
        "JWT": {"Providers": [{"Name": name}]},
        "Meta": {"team": "a"},
        "Sources": [{"Name": "web", "Action": "allow"}],
    }
    for command in (
        c.SetConfigEntry("service-defaults", name, {"Protocol": "http"}),
        c.SetConfigEntry("jwt-provider", name, provider),
        c.SetConfigEntry("service-intentions", name, entry),
        c.DeleteIntention("", "web", name),
    ):
        (await backend.apply(command, timeout_s=PATIENCE_S)).unwrap()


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


async def test_rolling_upgrade_under_writes(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    tree = released()
    running = Cluster(make_config(tmp_path, 3, 1))
    config = running.config
    with agents() as old, new_field(LEVEL), new_kind(LEVEL):
        try:
            for name in NAMES:
                old[name] = Agent(tree, config.path, name)
            client = (await running.start_client("client-1")).backend
            (await client.apply(c.KVSet("first"), timeout_s=PATIENCE_S)).unwrap()
            acknowledged: list[str] = []
            for name in NAMES:
                async with writing(client, name) as written:
                    await eventually(lambda: len(written) > 20)
                    await write_changed_at_level_10(client, name)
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
                request_id = with_digest(server.node.name, "a-digest")
                (await server.backend.apply(c.KVSet("retried"), request_id=request_id)).unwrap()

            last = await client.apply(c.KVSet("last"), timeout_s=PATIENCE_S)
            state = await state_of_all(list(running.servers.values()), last.index)
            await asyncio.to_thread(old.pop(NAMES[-1]).end, signal.SIGKILL)
            assert await asyncio.to_thread(stored_digest, tree, config.node(NAMES[-1]).data_dir) == state
            assert {server.level.current for server in running.servers.values()} == {PREVIOUS.level}

            await running.start_server(NAMES[-1])
            await eventually(lambda: all(server.level.current == LEVEL - 1 for server in running.servers.values()))
            await finalize(client)
            (await client.apply(NEW, timeout_s=PATIENCE_S)).unwrap()
            await eventually(lambda: all(server.level.current == LEVEL for server in running.servers.values()))
            assert set(acknowledged) <= set((await client.query("kv.keys", {"prefix": ""}, mode="consistent")).value)

            await no_way_back(running, tree, old, caplog)
        finally:
            await asyncio.gather(*(node.stop() for node in (*running.clients.values(), *running.servers.values())))
