"""Asks a server whether it has a leader, and whether it accepts this node. That needs no quorum, and no membership.

The client offers `ALPN_PROBE`. After the mTLS handshake, the server sends one `ServerState` and disconnects.
"""

import asyncio
import ssl
from typing import override

from node.backend.protocol.consensus_rpcs import ProbedServer, ServerState
from node.backend.rpc.client import handshake
from node.errors import ExpiredServer, NodeError, Overloaded, UntrustedServer
from node.security.tls.contexts import ALPN_PROBE, ALPN_RPC, TlsFiles, client_context
from raftstate.transport.link import server_address

TIMEOUT_S = 1.0
_REPLIES = {state.encode(): state for state in ServerState}


class _Reply(asyncio.Protocol):
    def __init__(self) -> None:
        self.state: asyncio.Future[ServerState] = asyncio.get_running_loop().create_future()

    @override
    def data_received(self, data: bytes) -> None:
        if not self.state.done():
            self.state.set_result(_REPLIES.get(data, ServerState.UP))

    @override
    def connection_lost(self, error: Exception | None) -> None:
        if not self.state.done():
            self.state.set_result(ServerState.REJECTS)


def probe_context(files: TlsFiles, node: str) -> ssl.SSLContext:
    """Return the TLS context for a node's probes. Raises PkiError."""
    return client_context(files, node, ALPN_RPC, ALPN_PROBE)


async def probe_server(
    name: str, address: str, context: ssl.SSLContext, datacenter: str, timeout_s: float = TIMEOUT_S
) -> ProbedServer:
    """Probe the server at ``host:port``."""
    try:
        tls = await handshake(server_address(address), context, datacenter, timeout_s=timeout_s, protocol=ALPN_RPC)
    except Overloaded as error:
        return ProbedServer(name, address, ServerState.UP, str(error))
    except UntrustedServer as error:
        return ProbedServer(name, address, ServerState.UNTRUSTED, str(error))
    except ExpiredServer as error:
        return ProbedServer(name, address, ServerState.LOOKS_EXPIRED, str(error))
    except NodeError as error:
        is_closed = isinstance(error.__cause__, ConnectionRefusedError)
        return ProbedServer(name, address, ServerState.UNREACHABLE, str(error), is_port_closed=is_closed)
    reply = _Reply()
    tls.early.hand_over(tls.transport, reply)
    try:
        return ProbedServer(name, address, await asyncio.wait_for(reply.state, timeout_s))
    except TimeoutError:  # it has completed the handshake
        return ProbedServer(name, address, ServerState.UP)
    finally:
        tls.transport.abort()
