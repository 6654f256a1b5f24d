"""The servers' separate port for peers."""

import base64
import json
import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.backend.protocol.wire import PEERING_EXCHANGE
from node.backend.rpc.client import handshake
from node.config.file import parse_config
from node.errors import NodeError, Unreachable
from node.multicluster.peering.connections import ImportConnection
from node.multicluster.peering.port import listen_address
from node.security.tls.contexts import ALPN_JOIN, ALPN_RAFT, ALPN_RPC, TlsFiles, client_context
from tests.support.nodes.peering import clusters, generate_token, peer
from tests.support.ports import free_ports
from tests.support.promises import eventually

LAN, WAN, NAT = "192.0.2.1", "198.51.100.1", "203.0.113.1"


@pytest.mark.parametrize(
    ("address", "wan", "expected"),
    [
        ("", "", "0.0.0.0"),
        ("127.0.0.1", "", ""),
        ("::", "", ""),
        (LAN, NAT, LAN),
        (LAN, WAN, ""),
        (WAN, WAN, WAN),
    ],
)
def test_the_port_is_opened_only_where_peers_arrive(tmp_path: Path, address: str, wan: str, expected: str) -> None:
    node = parse_config('[nodes.s]\nrole = "server"\npeering_port = 8503\n', tmp_path / "cluster.toml").node("s")
    node = replace(node, bind_address="0.0.0.0", advertise_address=LAN, advertise_address_wan=wan)
    assert listen_address(replace(node, peering_address=address), lambda item: item != NAT) == expected


async def test_open_peering_ports_are_advertised_and_serve_only_peers(tmp_path: Path) -> None:
    ports = free_ports(3)
    with socket.create_server(("127.0.0.1", ports[2])):  # the third server cannot open its port
        async with clusters(tmp_path, us={}, eu={"servers": 3, "peering_ports": ports}) as made:
            us, eu = made["us"], made["eu"]
            expected = [f"127.0.0.1:{ports[0]}", f"127.0.0.1:{ports[1]}", eu.config.node("server-3").rpc_endpoint]

            async def advertised() -> list[str]:
                return list(json.loads(base64.b64decode(await generate_token(eu, "us")))["ServerAddresses"])

            await eventually(advertised, equals=expected)
            await peer(us, eu, "us", "eu", ServerExternalAddresses=expected[:1])  # no other port is dialed
            assert (await us.get("/v1/peering/eu"))["PeerServerAddresses"] == expected[:1]

            async def call(port: int, protocol: str, method: str = "") -> None:
                context = client_context(TlsFiles(eu.config.tls_dir), "server-2", protocol)
                tls = await handshake(("127.0.0.1", port), context, "dc1", timeout_s=5.0, protocol=protocol)
                connection = tls.attach(ImportConnection(tls.peer))
                try:
                    if method:
                        await connection.call(method, b"", 5.0)
                finally:
                    connection.close()

            await call(eu.config.node("server-1").rpc_port, ALPN_RPC)
            for protocol in (ALPN_RPC, ALPN_RAFT):
                with pytest.raises(Unreachable):
                    await call(ports[0], protocol)
            joins = eu.servers["server-1"].certificates.joining.unary.keys() - {PEERING_EXCHANGE}
            assert joins
            for method in joins:
                with pytest.raises(NodeError, match="unknown"):
                    await call(ports[0], ALPN_JOIN, method)
