"""Join tokens, renewal of node certificates, and rotation of the node CA, on real clusters."""

import asyncio
import socket
import ssl
import stat
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from node.backend.rpc.join import Joined, join, verify_token
from node.config.file import load_config
from node.errors import PkiError, Refused, Unreachable
from node.processes.startup.token_join import join_cluster
from node.security.tls.contexts import ALPN_RPC, TlsFiles
from node.security.tls.expiry import summary_of
from node.security.tls.join_tokens import parse_token
from node.server.node import ServerNode, open_server
from raftstate.state.commands import KVSet
from tests.support.nodes.cluster import Cluster, cluster
from tests.support.nodes.in_process import client_node
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.trust.joining import QUICK


async def token_of(server: ServerNode, **params: Any) -> str:
    found = await server.backend.operator("join.token", params)
    return str(found["Token"])


async def join_server(server: ServerNode, token: str, node: str) -> Joined:
    return await join(("127.0.0.1", server.node.rpc_port), parse_token(token), node)


async def test_a_host_joins_with_nothing_but_a_token(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1) as made:
        server = await made.leader()
        token, address = parse_token(await token_of(server)), ("127.0.0.1", server.node.rpc_port)
        file = await join_cluster([address], token, "web-host", tmp_path / "new", {"http_port": 0, "dns_port": 0})
        config = load_config(file)
        files = TlsFiles(config.tls_dir)
        assert stat.S_IMODE(files.key("web-host").stat().st_mode) == 0o600
        assert not files.cluster_key.exists(), "a client agent has no use for it"
        client = client_node(config, config.node("web-host"))
        await client.start()
        try:
            assert (await client.backend.apply(KVSet("a", b"1"))).unwrap() is True
        finally:
            await client.stop()


async def test_a_replacement_host_waits_until_the_old_one_is_marked_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path, servers=1) as made:
        server = await made.leader()
        token, address = parse_token(await token_of(server)), ("127.0.0.1", server.node.rpc_port)
        monkeypatch.setattr("node.processes.startup.enrollment.RETRY_S", 0.01)
        monkeypatch.setattr(server.certificates, "_alive", lambda _node: not reported)
        reported: list[str] = []
        assert (await join_cluster([address], token, "web", tmp_path / "new", {}, reported.append)).is_file()
        assert [text.partition(":")[0] for text in reported] == ["a node called web is alive"]


@pytest.mark.slow
async def test_a_token_is_verified_at_each_address_of_a_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(tmp_path, servers=1) as made:
        server = await made.leader()
        token = parse_token(await token_of(server))
        port = server.node.rpc_port
        other_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)  # it completes the handshake, but admits nobody
        files = TlsFiles(made.config.tls_dir)
        other_tls.load_cert_chain(files.cert(server.node.name), files.key(server.node.name))
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.2", port, ssl=other_tls):
            with pytest.raises(Unreachable, match="not a Lictor server"):
                await verify_token([("127.0.0.2", port)], token)
            found = [(socket.AF_INET, (ip, 0)) for ip in ("127.0.0.2", "127.0.0.1")]
            monkeypatch.setattr("raftstate.lookups._ask_system", lambda host, flags: found)
            await verify_token([("servers.test", port)], token)


async def test_a_server_joins_with_a_token_and_votes(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1) as made:
        server = await made.leader()
        token, address = parse_token(await token_of(server, role="server")), ("127.0.0.1", server.node.rpc_port)
        (port,) = free_ports(1)
        ports = {"http_port": 0, "dns_port": 0, "rpc_port": port}
        config = load_config(await join_cluster([address], token, "server-9", tmp_path / "new", ports))
        joined = await open_server(config, config.node("server-9"))
        await joined.start()
        try:
            await eventually(lambda: any(one.id == "server-9" and one.voter for one in server.replica.members()))
        finally:
            await joined.stop()


async def test_an_agent_cannot_make_itself_a_server(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1) as made:
        await token_of(await made.leader(), role="server")
        agent = made.clients["client-1"].backend
        assert (await agent.operator("join.token", {"role": "client"}))["Role"] == "client"
        with pytest.raises(Refused, match="created on a server"):
            await agent.operator("join.token", {"role": "server"})


async def test_foreign_and_stale_join_tokens_are_rejected(tmp_path: Path) -> None:
    async with cluster(tmp_path / "a", servers=1) as made, cluster(tmp_path / "b", servers=1) as other:
        server, foreign = await made.leader(), await other.leader()
        token = await token_of(server)
        with pytest.raises(PkiError, match="does not recognize this join token"):
            await join_server(foreign, token, "web-host")
        late = await token_of(server, ttl_s=1)
        await asyncio.sleep(1.1)
        with pytest.raises(Refused, match="has expired"):
            await join_server(server, late, "web-host")
        longer = replace(parse_token(late), expires_at=parse_token(token).expires_at)
        with pytest.raises(PkiError, match="does not recognize"):
            await join(("127.0.0.1", server.node.rpc_port), longer, "web-host")
        promoted = replace(parse_token(token), role="server")
        with pytest.raises(PkiError, match="does not recognize"):
            await join(("127.0.0.1", server.node.rpc_port), promoted, "web-host")
        with pytest.raises(PkiError, match="not a join token"):
            parse_token("lictor-join-nonsense")
        with pytest.raises(Unreachable, match="check the address"):
            await join(("127.0.0.1", 1), parse_token(token), "web-host")


async def test_a_joining_host_may_do_nothing_else(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1) as made:
        server = await made.leader()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols([ALPN_RPC, "lictor-join/1"])
        reader, writer = await asyncio.open_connection("127.0.0.1", server.node.rpc_port, ssl=context)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "lictor-join/1"
        from node.backend.protocol.wire import APPLY, encode
        from node.backend.rpc.frames import FrameReader, Request, encode_frame

        writer.write(encode_frame(Request(1, APPLY, 1000, encode(True))))
        (answer,) = FrameReader(4096).feed(await reader.read(4096))
        assert "unknown method 'apply'" in str(answer)
        writer.close()


def issuers(made: Cluster) -> set[bytes]:
    """Who signed the certificates that the nodes have."""
    files = TlsFiles(made.config.tls_dir)
    return {summary_of(files.cert(name)).issuer_key_id for name in made.config.nodes}


@pytest.mark.slow
async def test_a_rotated_node_ca_reaches_all_nodes_without_a_restart(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=3, clients=1, extra=QUICK) as made:
        leader = await made.leader()
        old, client = issuers(made), made.clients["client-1"]
        await eventually(lambda: leader.certificates.ca() is not None)
        for server in made.servers.values():  # the file's least is a minute
            liveness = msgspec.structs.replace(made.config.liveness, deregister_after_s=0.0)
            server.certificates._config = msgspec.structs.replace(made.config, liveness=liveness)
        for _ in range(2):  # the second is a retry, as after a lost response
            assert await client.backend.operator("node_ca.rotate", {"request_id": "1"}) == {"Trusted": 2}
        with pytest.raises(Refused, match="in progress"):
            await client.backend.operator("node_ca.rotate")

        def ended() -> bool:
            found = leader.certificates.ca()
            return found is not None and not found.rotating

        await eventually(ended)
        new = issuers(made)
        assert len(new) == 1
        assert not new & old
        assert (await client.backend.apply(KVSet("a", b"1"))).unwrap() is True
        client.link.replace(await client.link.connection(5), "a test")
        assert (await client.backend.apply(KVSet("a", b"2"))).unwrap() is True
        await made.stop_server(leader.node.name)
        await made.start_server(leader.node.name)
        await eventually(lambda: made.servers[leader.node.name].replica.leader is not None)
