"""RPC test endpoints: a listener on a free port with its own certificates, and helpers to connect to it."""

import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path

from node.backend.rpc.client import ClientConnection, dial
from node.backend.rpc.listener import Listener, RaftAccept
from node.backend.rpc.methods import Methods
from node.config.settings import Limits
from node.security.tls import certificates as pki
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context, server_context


def make_pki(directory: Path) -> TlsFiles:
    """A CA with certificates for server-1, server-2, server-3, client-1 and client-2."""
    files = pki.create_node_ca(directory)
    pki.create_cluster_key(directory)
    for name in ("server-1", "server-2", "server-3", "client-1", "client-2"):
        pki.issue_node_cert(directory, name, name.partition("-")[0], "dc1")
    return files


@dataclass
class RpcEnds:
    """A listener and how to reach it."""

    files: TlsFiles
    listener: Listener
    port: int

    async def dial(
        self, node: str = "client-1", *, blocked: Callable[[str], bool] = lambda node: False
    ) -> ClientConnection:
        """Open a connection as `node`."""
        context = client_context(self.files, node, ALPN_RPC)
        return await dial(("127.0.0.1", self.port), context, "dc1", expect_node="server-1", blocked=blocked)


@contextlib.asynccontextmanager
async def rpc_ends(
    directory: Path,
    methods: Methods,
    *,
    limits: Limits | None = None,
    accept_raft: RaftAccept | None = None,
    blocked: Callable[[str], bool] = lambda node: False,
) -> AsyncIterator[RpcEnds]:
    """Run a listener as server-1."""
    files = make_pki(directory / "tls")
    listener = Listener(
        server_context(files, "server-1"),
        "dc1",
        methods,
        limits=limits or Limits(),
        accept_raft=accept_raft,
        blocked=blocked,
    )
    port = await listener.start("127.0.0.1", 0)
    try:
        yield RpcEnds(files, listener, port)
    finally:
        await listener.close()
