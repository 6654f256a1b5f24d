"""RPC connections to the other servers, one each, dialled when first needed."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from node.backend.protocol.consensus_rpcs import GetUnreachable
from node.backend.protocol.declarations import OperatorRpc, encode_rpc
from node.backend.protocol.operator_rpcs import GetFeatureLevel
from node.backend.protocol.wire import OPERATOR, OperatorRequest, encode
from node.backend.rpc.client import ClientConnection, dial
from node.errors import Unreachable
from node.security.tls.contexts import ALPN_PEER, ALPN_RPC, offer_protocols
from node.server.backend.silent_servers import SilentServers
from raftstate.transport.link import server_address

DIAL_TIMEOUT_S = 1.0
DIAL_TIMEOUT_S_MAX = 8.0
"""A handshake that fails doubles the next one's timeout up to this, because the link may only be slow."""
CALLER_WAIT_S = 1.1 * DIAL_TIMEOUT_S
"""How long a caller waits for each address. It is enough to get the error of a first attempt."""
PROBE_TIMEOUT_S = 30.0


async def call_server[A](connection: ClientConnection, rpc: OperatorRpc[A], timeout_s: float) -> A:
    """Run an operator RPC on the server at the other end; return its result as builtins. Raises NodeError."""
    request = OperatorRequest(rpc.spec.name, encode_rpc(rpc))
    result: A = msgspec.msgpack.decode(await connection.call(OPERATOR, encode(request), timeout_s))
    return result


class PeerConnections:
    """One RPC connection per server. Concurrent callers share one connection attempt."""

    def __init__(
        self,
        context: ssl.SSLContext,
        datacenter: str,
        *,
        addresses_of: Callable[[str], Sequence[str]] = lambda node: (),
        blocked: Callable[[str], bool] = lambda node: False,
        by_address: bool = False,
    ) -> None:
        """``by_address``: accept any server at the requested address, because it may have been renamed."""
        self._cluster_id = ""
        self.set_context(context)
        self._datacenter = datacenter
        self._blocked = blocked
        self._by_address = by_address
        self._addresses_of = addresses_of
        """Returns where a server may be. It may have moved since the log was written."""
        self._open: dict[str, tuple[str, ClientConnection]] = {}
        self._dialling: dict[tuple[str, str], asyncio.Task[ClientConnection]] = {}
        self._unreachable_since: dict[str, float] = {}
        self._dial_timeouts_s: dict[str, float] = {}
        """By address, where the last attempt has failed after its TCP connection was accepted."""
        self._silent = SilentServers(self._probe)
        self._closed = False

    def set_context(self, context: ssl.SSLContext) -> None:
        """Use this TLS context for new connections."""
        self._context = context
        self.set_cluster_id(self._cluster_id)

    def set_cluster_id(self, cluster_id: str) -> None:
        """Send this cluster ID on new connections, so that servers of other clusters reject them."""
        self._cluster_id = cluster_id
        offer_protocols(self._context, (ALPN_RPC, ALPN_PEER), cluster_id)

    async def get(self, node: str, address: str) -> ClientConnection:
        """Return the connection to `node` at ``host:port``. Raises Unreachable."""
        existing = self.cached(node, address)
        if existing is not None:
            return existing
        if self._closed:
            raise Unreachable("this node is stopping")
        key = (node, address)
        task = self._dialling.get(key)
        if task is None:
            task = asyncio.get_running_loop().create_task(self._dial(node, address))
            self._dialling[key] = task
            task.add_done_callback(lambda done: self._on_dial_done(key, done))
        # A slow handshake continues for later callers, so that a paused server does not hold up this one.
        await asyncio.wait([task], timeout=CALLER_WAIT_S * len({address, *self._addresses_of(node)}))
        if not task.done():
            raise Unreachable(f"server {node} at {address} has not completed its handshake yet")
        return task.result()

    async def ask(self, node: str, address: str, request: bytes, timeout_s: float) -> bytes:
        """Run an operator RPC on one of many servers. It fails at once if that one is silent. Raises NodeError."""
        if self.is_silent(node, address, timeout_s):
            raise Unreachable("it has stopped responding")
        connection = await self.get(node, address)
        return await connection.call(OPERATOR, request, timeout_s)

    def is_silent(self, node: str, address: str, timeout_s: float) -> bool:
        """See `SilentServers.is_silent`."""
        return not self._closed and self._silent.is_silent((node, address), timeout_s)

    async def _probe(self, node: str, address: str) -> None:
        await call_server(await self.get(node, address), GetFeatureLevel(), PROBE_TIMEOUT_S)

    def cached(self, node: str, address: str) -> ClientConnection | None:
        """Return the connection to `node` at ``host:port`` if there is one."""
        existing = self._open.get(node)
        return existing[1] if existing is not None and existing[0] == address and not existing[1].closed else None

    async def _dial(self, node: str, address: str) -> ClientConnection:
        connection = await self._dial_any(node, address)
        existing = self._open.pop(node, None)
        if existing is not None:
            existing[1].close()
        self._open[node] = (address, connection)
        return connection

    async def _dial_any(self, node: str, address: str) -> ClientConnection:
        *first_choices, last_choice = dict.fromkeys([address, *self._addresses_of(node)])
        for choice in first_choices:
            with suppress(Unreachable):
                return await self._dial_at(node, choice)
        return await self._dial_at(node, last_choice)

    async def _dial_at(self, node: str, address: str) -> ClientConnection:
        timeout_s = self._dial_timeouts_s.pop(address, DIAL_TIMEOUT_S)

        def expect_slow_handshake() -> None:
            self._dial_timeouts_s[address] = min(2 * timeout_s, DIAL_TIMEOUT_S_MAX)

        connection = await dial(
            server_address(address),
            self._context,
            self._datacenter,
            expect_node=None if self._by_address else node,
            timeout_s=timeout_s,
            blocked=self._blocked,
            on_reached=expect_slow_handshake,
        )
        self._dial_timeouts_s.pop(address, None)
        return connection

    def _on_dial_done(self, key: tuple[str, str], task: asyncio.Task[ClientConnection]) -> None:
        self._dialling.pop(key, None)
        if not task.cancelled():
            task.exception()  # marks the exception as retrieved, since nobody may be waiting

    async def preconnect(self, servers: Sequence[tuple[str, str]]) -> None:
        """Connect to each of these (node, address) pairs, skipping those that are unreachable."""
        await asyncio.gather(*(self.get(node, address) for node, address in servers), return_exceptions=True)
        now = asyncio.get_running_loop().time()
        failed = [node for node, address in servers if self.cached(node, address) is None]
        self._unreachable_since = {node: self._unreachable_since.get(node, now) for node in failed}

    async def unreachable(self, request: GetUnreachable) -> dict[str, float]:
        """Return for how many seconds every `preconnect` has failed, by server."""
        now = asyncio.get_running_loop().time()
        return {node: now - since for node, since in self._unreachable_since.items()}

    def drop_all_but(self, node: str) -> None:
        """Close the connections to all other servers; calls in progress on them fail with Unreachable."""
        for other in [name for name in self._open if name != node]:
            self._open.pop(other)[1].abort()

    async def close(self) -> None:
        """Close all connections."""
        self._closed = True
        await self._silent.close()
        tasks = list(self._dialling.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for _, connection in self._open.values():
            connection.close()
        self._open.clear()
