"""Hosts that join a cluster with a token, and renew their certificates."""

from pathlib import Path
from typing import Any

from node.backend.protocol.declarations import call_operator
from node.backend.protocol.host_rpcs import StoreJoinToken
from node.backend.protocol.wire import CERTIFICATE, HEARTBEAT, CertificateRequest, Heartbeat, decode, encode
from node.backend.rpc.client import ClientConnection, dial
from node.backend.rpc.join import Joined, join_any, server_addresses
from node.errors import NodeError
from node.processes.startup.enrollment import install_joined
from node.security.tls.certificates import create_csr, install
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from node.security.tls.join_tokens import JoinToken, parse_token
from node.security.tls.renewal import CertificateReply
from node.server.node import ServerNode


async def create(server: ServerNode, name: str = "pool", **limits: Any) -> JoinToken:
    return parse_token((await call_operator(server.backend, StoreJoinToken(name, **limits)))["Token"])


async def join(token: JoinToken, node: str) -> Joined:
    return await join_any(server_addresses(token.servers), token, node)


async def joined_files(token: JoinToken, node: str, directory: Path) -> TlsFiles:
    install_joined(await join(token, node), directory, node)
    return TlsFiles(directory / "tls")


async def connect(server: ServerNode, files: TlsFiles, node: str) -> ClientConnection:
    """Return a connection on which a call has succeeded. Raises NodeError."""
    address, context = ("127.0.0.1", server.node.rpc_port), client_context(files, node, ALPN_RPC)
    connection = await dial(address, context, "dc1", timeout_s=5)
    try:
        await connection.call(HEARTBEAT, encode(Heartbeat()), 5)
    except NodeError:
        connection.close()
        raise
    return connection


async def is_accepted(server: ServerNode, files: TlsFiles, node: str) -> bool:
    try:
        (await connect(server, files, node)).close()
    except NodeError:
        return False
    return True


async def renew(connection: ClientConnection, node: str, directory: Path) -> TlsFiles:
    key, csr = create_csr(node)
    reply = decode(await connection.call(CERTIFICATE, encode(CertificateRequest(csr, node)), 5), CertificateReply)
    install(TlsFiles(directory), node, key, reply.certificate, reply.trusted)
    return TlsFiles(directory)


QUICK = "[liveness]\nnode_ttl = '300ms'\nheartbeat = '50ms'\n"
