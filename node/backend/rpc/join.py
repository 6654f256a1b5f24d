"""The joining host's side of a join: it generates a key, and exchanges a join token for its first certificate.

The server's certificate cannot be verified yet. So the server first proves that it knows the token, with a proof that
is bound to its certificate (`node.security.tls.join_tokens`). Only then does the host send its own proof.
"""

import asyncio
import hashlib
import hmac
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from node.backend.protocol.wire import (
    JOIN,
    JOIN_CERTIFICATE,
    JOIN_HELLO,
    JoinHello,
    JoinReply,
    JoinRequest,
    decode,
    encode,
)
from node.backend.rpc.client import ClientConnection, EarlyData
from node.config.settings import SERVER
from node.config.toml_text import BadToml, parse_toml
from node.errors import NodeError, PkiError, Unreachable
from node.security.join_port.port import Certificates
from node.security.tls.certificates import create_csr, require_node
from node.security.tls.contexts import ALPN_JOIN, Peer
from node.security.tls.join_tokens import DATACENTER, JoinToken
from raftstate.lookups import connect_in_turn, ip_of, resolve
from raftstate.model.levels import LEVEL
from raftstate.model.values.address import host_port, parse_address, split_host_port

Address = tuple[str, int]

TIMEOUT_S = 10.0
NONCE_BYTES = 32
_SHARE_A_KEY = "give all agents the same `encrypt` key"
_GIVE_A_CERTIFICATE = (
    "this agent has verify_outgoing or verify_server_hostname, so give the server a certificate for "
    "server.DATACENTER.DOMAIN (cert_file and key_file)"
)


class Joined(msgspec.Struct, frozen=True):
    """The server's response, the generated key, and this host's address as the server sees it."""

    reply: JoinReply
    key: bytes
    address: str


class AuthenticatedServer(NamedTuple):
    """A connection to a server that has proven that it knows the token."""

    connection: ClientConnection
    certificate_hash: bytes
    local_address: str


@asynccontextmanager
async def authenticated_connection(
    address: tuple[str, int], token: JoinToken, hello_method: str, connect_timeout_s: float = TIMEOUT_S
) -> AsyncIterator[AuthenticatedServer]:
    """Connect to a server, and have it prove that it knows the token. Raises Unreachable, PkiError, Refused."""
    endpoint = host_port(*address)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the token proof replaces these checks
    context.set_alpn_protocols([ALPN_JOIN])
    early = EarlyData()
    host, port = address

    async def connect(ip: str) -> tuple[asyncio.Transport, EarlyData]:
        loop = asyncio.get_running_loop()
        return await loop.create_connection(lambda: early, ip, port, ssl=context, server_hostname="")

    try:
        async with asyncio.timeout(connect_timeout_s):
            transport, _ = await connect_in_turn(host, connect, is_server=True)
    except (OSError, TimeoutError) as error:
        raise Unreachable(
            f"no server accepts joins at {endpoint} ({str(error) or 'timed out'}): check the address"
        ) from None
    tls = transport.get_extra_info("ssl_object")
    if tls.selected_alpn_protocol() != ALPN_JOIN:
        transport.abort()
        raise Unreachable(f"{endpoint} is not a Lictor server that accepts joins")
    certificate = hashlib.sha256(tls.getpeercert(binary_form=True)).digest()
    connection = ClientConnection(Peer(endpoint, "server", ""))
    early.hand_over(transport, connection)
    try:
        nonce = os.urandom(NONCE_BYTES)
        proof = await connection.call(hello_method, encode(JoinHello(token.public_part, nonce)), TIMEOUT_S)
        if not hmac.compare_digest(proof, token.server_proof(certificate, nonce)):
            raise PkiError(
                f"the server at {endpoint} has a different `encrypt` key: use the same one, or a join token"
                if token.shared
                else f"the server at {endpoint} does not recognize this join token: it belongs to another cluster"
            )
        yield AuthenticatedServer(connection, certificate, connection.local_address)
    finally:
        connection.close()


class TlsProof(NamedTuple):
    """What a host with Consul's TLS settings presents, and expects of the server."""

    certificates: Certificates
    is_required: bool
    """Whether the server must present a certificate too."""
    acl_token: str = ""
    """For ``auto_encrypt``. Only a server that has presented its certificate gets it."""
    server_verifier: Certificates | None = None
    """For ``verify_outgoing``: what must accept the server's certificate, even if the rest is optional."""


async def server_signature(server: AuthenticatedServer, token: bytes) -> tuple[bytes, bytes]:
    """Have a server sign a message with its Consul certificate; return the signature and the message.

    The signature is empty if it has no certificate. Raises NodeError.
    """
    hello = JoinHello(token, os.urandom(NONCE_BYTES))
    signature = await server.connection.call(JOIN_CERTIFICATE, encode(hello), TIMEOUT_S)
    return signature, hello.signed_part(server.certificate_hash)


async def _verify_server(
    server: AuthenticatedServer, token: bytes, certificates: Certificates, advice: str = _SHARE_A_KEY
) -> None:
    if await asyncio.to_thread(certificates.verify, *await server_signature(server, token)) != SERVER:
        raise PkiError(f"the server has not presented a server's TLS certificate: {advice}, or use a join token")


async def _with_tls_proof(request: JoinRequest, server: AuthenticatedServer, tls: TlsProof) -> JoinRequest:
    """Verify the server's TLS certificate, and add this host's to the request. Raises NodeError.

    If the proof is optional, what fails is left out. The server then decides whether the rest is enough.
    """
    if tls.server_verifier is not None:
        await _verify_server(server, request.token, tls.server_verifier, _GIVE_A_CERTIFICATE)
    tolerated = () if tls.is_required else (NodeError,)
    if tls.is_required or tls.acl_token:
        with suppress(*tolerated):
            await _verify_server(server, request.token, tls.certificates)
            request = replace(request, acl_token=tls.acl_token)
    with suppress(*tolerated):
        signature = await asyncio.to_thread(tls.certificates.sign, request.signed_part(server.certificate_hash))
        request = replace(request, signature=signature)
    return request


async def join(address: tuple[str, int], token: JoinToken, node: str, tls: TlsProof | None = None) -> Joined:
    """Join under the name `node`. Raises Unreachable, PkiError, Refused."""
    if token.role == DATACENTER:
        raise PkiError("this join token is for a datacenter: use lictor join -wan -join-token-file FILE ADDRESS")
    require_node(node, token.role)
    async with authenticated_connection(address, token, JOIN_HELLO) as server:
        key, csr = create_csr(node)
        proof = token.host_proof(server.certificate_hash, node, csr)
        request = JoinRequest(token.public_part, node, csr, proof, LEVEL)
        if tls is not None:
            request = await _with_tls_proof(request, server, tls)
        reply = decode(await server.connection.call(JOIN, encode(request), TIMEOUT_S), JoinReply)
        _reject_commands(reply.settings)
        return Joined(reply, key, server.local_address)


def _reject_commands(settings: str) -> None:
    """Reject settings from a server that would run commands or write files: only local files may set them."""
    try:
        tables = parse_toml(settings)
    except BadToml as error:
        raise NodeError(f"the server sent invalid settings: {error}") from None
    for name, key in (("federation", "retry_join"), ("join", "retry_join"), ("log", "file")):
        if isinstance(table := tables.get(name), dict) and key in table:
            raise NodeError(f"the server sent {name}.{key}, which only this host's own configuration may set")
    if any(name == "node" or "." in name for name in tables):
        raise NodeError("the server sent settings for this node, which only its own configuration may have")


def server_addresses(texts: Iterable[str], *, is_stored: bool = False) -> list[Address]:
    """Parse the ``HOST:PORT`` of servers. Raises PkiError."""
    addresses = []
    for text in texts:
        try:
            host, port = split_host_port(text) if is_stored else parse_address(text)
        except ValueError:
            host = ""
        if not host or not 0 < port < 65536:
            raise PkiError(f"{text[:80]!r} is not a server's HOST:PORT, such as 10.0.0.1:8300 or [fd00::1]:8300")
        addresses.append((host, port))
    return addresses


async def join_any(addresses: Sequence[Address], token: JoinToken, node: str) -> Joined:
    """Join through the first server that accepts the token. Raises what a reachable server reported, if any did."""
    return await _first_success(addresses, lambda address: join(address, token, node))


async def verify_token(addresses: Sequence[Address], token: JoinToken, connect_timeout_s: float = TIMEOUT_S) -> None:
    """Have a server prove that it knows the token, which does not use the token up. Raises like `join_any`.

    Each IP address of a name is asked, because one may be that of a locked-out server which is about to rejoin.
    """

    async def ask(address: Address) -> None:
        async with authenticated_connection(address, token, JOIN_HELLO, connect_timeout_s):
            pass

    async def ask_each_ip(address: Address) -> None:
        targets = [address]
        with suppress(OSError):  # the connection reports it
            found = await asyncio.wait_for(resolve(*address, is_server=True), connect_timeout_s)
            targets = [(ip_of(item), address[1]) for item in found]
        await _first_success(targets, ask)

    await _first_success(addresses, ask_each_ip)


async def _first_success[T](addresses: Sequence[Address], attempt: Callable[[Address], Awaitable[T]]) -> T:
    errors: list[NodeError] = []
    for address in addresses:
        try:
            return await attempt(address)
        except NodeError as error:
            errors.append(error)
    unreachable = Unreachable("; ".join(map(str, errors)) or "the address of a server is missing")
    raise next((error for error in errors if not isinstance(error, Unreachable)), unreachable)
