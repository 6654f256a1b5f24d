"""The leader's job that runs `node.migration.worker` in a child process during a live migration.

The mirror parses whole catalogs and snapshots, which would delay Raft in this process. A child also ends at once
when leadership is lost, and takes the snapshots' secrets with it.
"""

import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from node.errors import NodeError
from node.server.backend.token_secrets import TokenSecrets
from node.tasks import Tasks
from proxy.net.jobs import record_success, rounds
from raftstate.model.rows.cluster_keys import MIGRATION_NAME
from raftstate.replica.replica import Replica
from raftstate.state.migration_tables import job_of

log = logging.getLogger("lictor.migration")

CHECK_INTERVAL_S = 0.2
LINE_BYTES_MAX = 1 << 24
_ROOT = str(Path(__file__).resolve().parents[3])

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


class MigrationWorker:
    """Runs on every server, and acts on the leader."""

    def __init__(self, replica: Replica, secrets: TokenSecrets) -> None:
        self._replica = replica
        self._secrets = secrets

    async def run(self, api: ProtocolFactory) -> None:
        """Keep a child running whenever one is needed. ``api`` serves its connections to this server's HTTP API."""
        for _ in rounds():
            await self._replica.watches.until(lambda: job_of(self._replica.machine.store))
            if access := self._access():
                await self._run_child(access, api)
            await asyncio.sleep(CHECK_INTERVAL_S)

    def _access(self) -> str:
        """Return the child's input; empty if none should run."""
        job = job_of(self._replica.machine.store)
        if job is None or not self._replica.is_leader:
            return ""
        return self._secrets.decrypt(MIGRATION_NAME, job.sealed_access)

    async def _run_child(self, access: str, api: ProtocolFactory) -> None:
        loop = asyncio.get_running_loop()
        tasks = Tasks("migration")
        ours, theirs = socket.socketpair(type=socket.SOCK_DGRAM)

        def accept() -> None:
            _, fds, _, _ = socket.recv_fds(ours, 1, 1)
            for fd in fds:
                os.set_inheritable(fd, False)
                tasks.spawn(loop.connect_accepted_socket(api, socket.socket(fileno=fd)))

        with ours, theirs:
            ours.setblocking(False)
            child = await _start_child(theirs.fileno())
            try:
                assert child.stdin is not None
                assert child.stderr is not None
                loop.add_reader(ours.fileno(), accept)
                tasks.spawn(_log_lines(child.stderr))
                child.stdin.write(access.encode() + b"\n")
                while self._access() == access and child.returncode is None:
                    record_success()
                    await asyncio.sleep(CHECK_INTERVAL_S)
                # A service manager sends SIGTERM to all of a stopping server's processes.
                if child.returncode not in (None, 0, -signal.SIGTERM):
                    raise NodeError(f"the migration's worker has exited with code {child.returncode}")
            finally:
                loop.remove_reader(ours.fileno())
                with suppress(ProcessLookupError):
                    child.kill()
                await child.wait()
                await tasks.close()


async def _start_child(connections_fd: int) -> asyncio.subprocess.Process:
    path = os.pathsep.join(filter(None, (_ROOT, os.environ.get("PYTHONPATH"))))
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-PXlictor", "-m", "node.migration.worker", str(connections_fd)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        pass_fds=(connections_fd,),
        env={**os.environ, "PYTHONPATH": path},
        start_new_session=True,
        limit=LINE_BYTES_MAX,
    )


async def _log_lines(output: asyncio.StreamReader) -> None:
    async for line in output:
        log.info("migration: %s", line.decode(errors="replace").rstrip())
