"""Serves the HTTP API of a `ScratchBackend` to blocking code in the same process. It opens no port."""

import asyncio
import logging
import os
import socket
import threading
from collections.abc import Coroutine, Iterator
from contextlib import AsyncExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from node.agent.agent import LocalAgent
from node.api.client.client import ApiClient
from node.api.client.idle_connections import IdleConnections
from node.api.http.app import create_app, create_runner
from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.config.agent_options import AgentOptions
from node.server.migration.scratch import NODE, ScratchBackend, ScratchCluster

WAIT_S = 60.0


class ScratchApi:
    """A client of the API, and the backend, which may be used only within `run`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, cluster: ScratchCluster, idle: IdleConnections) -> None:
        self._loop = loop
        self._started = AsyncExitStack()
        self.run(self._start(cluster))
        self.client = ApiClient("localhost", WAIT_S, self.backend.management_secret, connect=self._connect, idle=idle)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the backend's event loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def close(self) -> None:
        """Stop serving."""
        self.run(self._started.aclose())

    async def _start(self, cluster: ScratchCluster) -> None:
        # Without a handler, the API's warnings would be printed as if the command had failed.
        log = logging.getLogger("lictor")
        handler = logging.NullHandler()
        log.addHandler(handler)
        self._started.callback(log.removeHandler, handler)
        backend = ScratchBackend(cluster)
        self.backend = backend
        self._started.push_async_callback(backend.aclose)
        access = AccessControl(backend.tokens, AgentTokens()) if backend.tokens is not None else None
        # The agent is never started, so it runs no checks and has no files.
        options = AgentOptions(NODE, "127.0.0.1", Path(os.devnull), cluster.datacenter)
        agent = LocalAgent(backend, options, access, membership=None)
        self._started.push_async_callback(agent.views.close)
        self._runner = create_runner(create_app(agent))
        await self._runner.setup()
        self._started.push_async_callback(self._runner.cleanup)

    def _connect(self, timeout_s: float) -> socket.socket:
        ours, theirs = socket.socketpair()
        self.run(self._loop.connect_accepted_socket(self._runner.server, theirs))
        ours.settimeout(timeout_s)
        return ours


@contextmanager
def scratch_api(cluster: ScratchCluster) -> Iterator[ScratchApi]:
    """Serve an empty cluster from a thread."""
    with closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            with closing(IdleConnections()) as idle, closing(ScratchApi(loop, cluster, idle)) as api:
                yield api
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
