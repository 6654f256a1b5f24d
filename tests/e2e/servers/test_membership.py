"""A cluster that grew from one server, whose hosts are then emptied, rolled back, moved, copied and replaced."""

import asyncio
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

from node.backend.protocol.declarations import call_operator
from node.backend.protocol.host_rpcs import Expel
from node.backend.protocol.operator_rpcs import CreateJoinToken, GetAutopilotHealth, RemovePeer
from node.backend.rpc.join import server_addresses
from node.config.file import load_config
from node.config.state_ownership import open_data_dir
from node.errors import NodeError, Refused
from node.host.join_addresses import save_join_addresses
from node.processes.startup.process import NodeProcess
from node.processes.startup.token_join import join_cluster
from node.security.tls.certificates import ensure_local_pki
from node.security.tls.contexts import Peer
from node.security.tls.join_tokens import parse_token
from node.server.membership.forced_recovery import force_members, parse_peers
from node.server.membership.new_cluster import allow_new_cluster
from node.server.node import ServerNode
from raftstate.raft.messages import AppendEntries, decode_message
from raftstate.state.commands import KVSet
from raftstate.state.hosts import Hosts as HostRecords
from tests.support.nodes.in_process import leader_among, whole_node
from tests.support.nodes.teardown import skip_leadership_transfer
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

ALL = ("s1", "s2", "s3")


class Hosts:
    """Nodes with a directory each, whose files the real join has written. ``s2.copy`` is a second host of ``s2``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.running: dict[str, NodeProcess] = {}
        self.exits: dict[str, str] = {}

    def config(self, host: str):
        return load_config(self.directory / host / "cluster.toml")

    def node(self, host: str):
        return self.config(host).node(host.partition(".")[0])

    def __getitem__(self, host: str):
        return self.running[host].member

    def servers(self) -> list[ServerNode]:
        return [process.member for process in self.running.values() if process.node.is_server]

    async def start(self, *hosts: str) -> None:
        for host in hosts:
            self.running[host] = whole_node(
                self.config(host),
                self.node(host).name,
                on_stop=lambda reason, host=host: self.exits.update({host: reason}),
            )
            await self.running[host].start()

    async def stop(self, *hosts: str) -> None:
        skip_leadership_transfer([self[host] for host in hosts if self.running[host].node.is_server])
        await asyncio.gather(*(self.running.pop(host).stop() for host in hosts))

    async def bootstrap(self, host: str) -> None:
        rpc_port, http_port = free_ports(2)
        (self.directory / host).mkdir()
        (self.directory / host / "cluster.toml").write_text(
            f'[cluster]\ndata_dir = "data"\ntls_dir = "tls"\n[nodes.{host}]\nrole = "server"\n'
            f"rpc_port = {rpc_port}\nhttp_port = {http_port}\ndns_port = 0\n"
        )
        ensure_local_pki(self.config(host))
        await self.start(host)

    async def join(self, host: str, role: str = "server", rpc_port: int = 0) -> None:
        leader = await self.leader()
        token = parse_token((await call_operator(leader.backend, CreateJoinToken(role)))["Token"])
        settings = {"http_port": free_ports(1)[0], "dns_port": 0, "grpc_port": 0}
        if role == "server":
            settings["rpc_port"] = rpc_port or free_ports(1)[0]
        await join_cluster(server_addresses([leader.node.rpc_endpoint]), token, host, self.directory / host, settings)
        await self.start(host)
        await self.converge()

    async def leader(self) -> ServerNode:
        return await leader_among(self.servers)

    async def followers(self) -> list[str]:
        leader = await self.leader()
        return [server.node.name for server in self.servers() if server is not leader]

    async def converge(self, *, has_data: bool = True) -> None:
        """Wait until exactly the running servers are voters, at their addresses, and all know that."""
        expected = {(server.node.name, server.node.rpc_endpoint, True) for server in self.servers()}

        def agrees(server: ServerNode) -> bool:
            members = {(member.id, member.address, member.voter) for member in server.replica.current_members()}
            return server.has_leader() and members == expected and ("key" in server.nodes.store.kv.rows) == has_data

        await eventually(lambda: all(map(agrees, self.servers())))
        assert len({server.replica.cluster_id for server in self.servers()}) == 1

    def move(self, host: str, port: int, key: str = "rpc_port") -> None:
        file = self.directory / host / "cluster.toml"
        others, header, own = file.read_text().rpartition("[nodes.")
        file.write_text(others + header + re.sub(rf"\b{key} = \d+", f"{key} = {port}", own))

    def empty(self, *hosts: str) -> None:
        for host in hosts:
            shutil.rmtree(self.directory / host / "data")

    def copy(self, source: str, target: str) -> None:
        shutil.rmtree(self.directory / target, ignore_errors=True)
        shutil.copytree(self.directory / source, self.directory / target)

    async def wait_for_finding(self, host: str, code: str, *, present: bool = True) -> None:
        async with aiohttp.ClientSession() as session, asyncio.timeout(PATIENCE_S):
            while True:
                async with session.get(f"http://{self.node(host).http_endpoint}/v1/mesh/status") as response:
                    if response.ok and (f'"{code}"' in await response.text()) == present:
                        return
                await asyncio.sleep(0.2)


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[Hosts]:
    """Three servers. ``s1.alone`` is an image of the first, from before the others joined."""
    made = Hosts(tmp_path)
    try:
        await made.bootstrap("s1")
        backend = (await made.leader()).backend
        for _ in range(6):  # more than one batch of entries, so that a joining server replays old memberships
            await asyncio.gather(*(backend.apply(KVSet("key", b"1")) for _ in range(100)))
        await made.stop("s1")
        made.copy("s1", "s1.alone")
        await made.start("s1")
        await made.join("s2")
        await made.join("s3")
        yield made
    finally:
        await made.stop(*made.running)


async def test_the_emptied_first_server_waits_for_the_others_and_rejoins(hosts: Hosts) -> None:
    await hosts.stop(*ALL)
    hosts.empty("s1")
    await hosts.start("s1")
    await eventually(lambda: "missing: s2" in hosts["s1"].replica.wait_reason)
    await hosts.start("s2", "s3")
    await hosts.converge()


async def test_a_cluster_without_its_first_server_is_rebuilt_from_its_files(hosts: Hosts) -> None:
    await hosts.stop("s1")
    await hosts.join("s4", rpc_port=hosts.node("s1").rpc_port)  # which removes the previous owner of the address
    await eventually(lambda: all(server.replica.committed_members() for server in hosts.servers()))
    await hosts.stop("s2", "s3", "s4")
    hosts.empty("s2", "s3", "s4")
    await hosts.start("s4", "s3", "s2")
    await eventually(lambda: all("not mounted" in server.replica.wait_reason for server in hosts.servers()))
    await eventually(lambda: "raft new-cluster" in hosts["s3"].replica.wait_reason)
    await asyncio.to_thread(allow_new_cluster, hosts.node("s3"))
    await hosts.converge(has_data=False)


async def test_data_from_when_the_server_was_alone_does_not_make_it_a_leader(hosts: Hosts) -> None:
    await hosts.stop("s1")
    hosts.copy("s1.alone/data", "s1/data")
    await hosts.start("s1")
    await hosts.converge()
    assert not hosts.exits


async def test_a_whole_image_from_when_the_server_was_alone_is_set_aside(hosts: Hosts) -> None:
    await hosts.stop(*ALL)
    hosts.copy("s1.alone", "s1")
    await hosts.start("s1")
    await hosts.leader()
    await hosts.start("s2", "s3")
    await eventually(lambda: "rolled back" in hosts.exits.get("s1", ""))
    await hosts.stop("s1")
    await hosts.start("s1")
    await hosts.converge()
    assert (hosts.node("s1").data_dir / "raft.damaged-1").is_dir()


async def test_all_servers_move_and_then_swap_their_addresses(hosts: Hosts) -> None:
    await hosts.join("agent", "client")
    await hosts.stop(*ALL)
    ports = free_ports(3)
    for host, port in zip(ALL, ports, strict=True):
        hosts.move(host, port)
    await hosts.start(*ALL)
    for host in ("s3", "agent"):
        save_join_addresses(hosts.directory / host, [hosts.node(name).rpc_endpoint for name in ("s1", "s2")])
    await hosts.converge()
    await eventually(hosts["agent"].has_leader)

    await hosts.stop(*ALL)
    for host, port in zip(ALL, [*ports[1:], ports[0]], strict=True):
        hosts.move(host, port)
    await hosts.start(*ALL)
    await hosts.converge()


async def test_an_agent_that_was_off_finds_new_servers_at_the_old_addresses(hosts: Hosts) -> None:
    await hosts.join("agent", "client")
    await eventually(hosts["agent"].has_leader)
    await hosts.stop("agent")
    for host in ALL:
        await hosts.stop(host)
        await hosts.join(f"new-{host}", rpc_port=hosts.node(host).rpc_port)
    await hosts.start("agent")
    await eventually(lambda: set(hosts["agent"].link.known.learned) == {f"new-{host}" for host in ALL})


async def test_a_copy_of_a_running_server_is_refused(hosts: Hosts) -> None:
    original, _ = await hosts.followers()
    copy = f"{original}.copy"
    await hosts.stop(original)
    hosts.copy(original, copy)
    hosts.move(copy, free_ports(1)[0])
    hosts.move(copy, 0, "http_port")
    await hosts.start(original)
    await hosts.converge()
    await hosts.start(copy)
    await eventually(lambda: "is a copy of it" in hosts.exits.get(copy, ""))
    await hosts.stop(copy)
    await hosts.converge()


async def test_an_agent_leaves_a_server_that_hears_the_leader_but_cannot_reach_it(hosts: Hosts) -> None:
    await hosts.join("agent", "client")
    link = hosts["agent"].link
    await eventually(lambda: link.known_leader)
    cut_off = hosts[link.server]
    await cut_off.hand_over(PATIENCE_S)
    await cut_off.core.peers.close()
    await eventually(lambda: link.server not in ("", cut_off.node.name))
    assert (await hosts["agent"].backend.apply(KVSet("key", b"2"))).unwrap()


async def test_a_removal_that_loses_the_quorum_needs_force(hosts: Hosts) -> None:
    leader = await hosts.leader()
    dead, live = await hosts.followers()
    await hosts.stop(dead)
    for rpc in (RemovePeer(live), Expel(live)):
        with pytest.raises(Refused, match="would lose the quorum"):
            await call_operator(leader.backend, rpc)
    assert (await hosts[live].backend.apply(KVSet("key", b"2"))).unwrap()
    with suppress(NodeError):
        await call_operator(leader.backend, RemovePeer(live, force=True))
    assert live not in {member.id for member in leader.replica.members()}


@pytest.mark.parametrize("has_left", [False, True])
async def test_expelling_a_renamed_server_bans_the_certificate_with_its_old_name(
    hosts: Hosts, *, has_left: bool
) -> None:
    await hosts.stop("s3")
    file = (hosts.directory / "s3").rename(hosts.directory / "renamed") / "cluster.toml"
    file.write_text(file.read_text().replace("nodes.s3", "nodes.renamed"))
    open_data_dir(hosts.config("renamed"), hosts.node("renamed")).close()
    await hosts.start("renamed")
    certificate = Peer("s3", "server", "dc1", hosts["renamed"].backend.host_id)
    await eventually(lambda: all(server.nodes.server_names().get("s3") == "renamed" for server in hosts.servers()))
    if has_left:
        await eventually(lambda: hosts["s1"].nodes.store.of(HostRecords).named("renamed"))
        await call_operator(hosts["s1"].backend, RemovePeer("s3"))
    await hosts.stop("renamed")
    leader = await hosts.leader()
    assert (await call_operator(leader.backend, Expel("renamed")))["Names"] == ["renamed", "s3"]
    assert leader.hosts.expulsion.is_banned(certificate)


async def test_status_names_two_leaders_and_an_agent_keeps_to_its_cluster(hosts: Hosts) -> None:
    await hosts.join("agent", "client")
    await eventually((hosts.node("agent").data_dir / "cluster-id.json").exists)
    await hosts.stop("s1", "agent")
    config = hosts.config("s1")
    await asyncio.to_thread(force_members, config, hosts.node("s1"), parse_peers("s1", config))
    await hosts.start("s1")
    for host in ("s1", "s2"):
        await hosts.wait_for_finding(host, "two-leaders")
    for _ in range(8):  # it picks a server at random
        await hosts.start("agent")
        await eventually(hosts["agent"].has_leader)
        assert hosts["agent"].link.server != "s1"
        await hosts.stop("agent")


async def test_status_names_a_server_that_stays_behind_and_a_leader_that_cannot_commit(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    def drop_appends(server: ServerNode) -> None:
        """As a network does that loses only large packets."""
        deliver = server.replica.deliver

        def filtered(peer: str, frame: bytes) -> None:
            if not isinstance(decode_message(frame), AppendEntries):
                deliver(peer, frame)

        monkeypatch.setattr(server.replica, "deliver", filtered)

    leader = await hosts.leader()
    first, second = await hosts.followers()
    drop_appends(hosts[first])
    await leader.backend.apply(KVSet("key", b"2"))
    await hosts.wait_for_finding(second, "server-behind")
    assert (await call_operator(leader.backend, GetAutopilotHealth()))["FailureTolerance"] == 0

    drop_appends(hosts[second])
    drop_appends(leader)
    write = asyncio.ensure_future(leader.backend.apply(KVSet("key", b"3")))
    await hosts.wait_for_finding(second, "leader-cannot-commit")

    monkeypatch.undo()
    await asyncio.gather(write, return_exceptions=True)
    for code in ("leader-cannot-commit", "server-behind"):
        await hosts.wait_for_finding(second, code, present=False)
