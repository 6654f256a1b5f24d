"""A node for requests that are generated from its OpenAPI document."""

import asyncio
import threading
from pathlib import Path

from node.config.file import load_config
from node.security.tls import certificates as pki
from tests.support.nodes.in_process import until_ready, whole_node
from tests.support.ports import free_ports

TIMEOUT_S = 60.0
"""An answer that takes so long hangs; one that takes ten seconds may only tell of a busy machine."""
LEFT_OUT = {
    "/v1/agent/leave",  # ends the node
    "/v1/agent/monitor",  # streams without end
    "/v1/mesh/tap/{service}",  # streams without end
    "/v1/agent/connect/proxy/{id}/stream",  # streams without end
    "/v1/operator/raft/peer",  # takes the only server out
    "/v1/operator/debug/partition",
    "/v1/operator/debug/host-partition",
    "/v1/operator/debug/slow",
    "/v1/operator/debug/stall",
    "/v1/agent/force-leave/{node}",
}


class Node:
    """A server in a thread with a loop of its own."""

    def __init__(self, directory: Path, cluster: str = "", own: str = "") -> None:
        """``cluster`` and ``own``: lines of the configuration, for the whole cluster and for the node."""
        rpc, self.port = free_ports(2)
        path = directory / "cluster.toml"
        ports = f"rpc_port = {rpc}\nhttp_port = {self.port}\ndns_port = 0\n"
        path.write_text(f'{cluster}[nodes.server-1]\nrole = "server"\n{ports}{own}')
        config = load_config(path)
        pki.ensure_local_pki(config)
        self._ready = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._over = asyncio.Event()
        self._process = whole_node(config, "server-1")
        # `asyncio.run` ends what is left: a loop that is merely closed leaves generators and threads to be found.
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        await self._process.start()
        await until_ready(self._process)
        self._ready.set()
        await self._over.wait()
        await self._process.stop()

    def __enter__(self) -> Node:
        self._thread.start()
        if not self._ready.wait(60):
            self.__exit__()
            raise AssertionError("the server has not started within 60 s")
        return self

    def __exit__(self, *error: object) -> None:
        if self._loop is not None and self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join(60)
        assert not self._thread.is_alive()
