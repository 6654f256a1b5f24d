"""The leader's child process, which runs the mirror and the handover. See `node.server.migration.worker_job`.

It reads a `MigrationAccess` from its standard input, and exits when that is closed. Its argument is the descriptor of
a socket, through which it passes one end of each connection to the server. So no port of the server needs to be open.
"""

import os
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import msgspec

from node.api.client.client import ApiClient
from node.api.client.tls_settings import TlsSettings
from node.backend.protocol.migration_rpcs import LEADERS_MIRROR, MigrationAccess
from node.migration.clusters import Consul, Lictor
from node.migration.leader_handover import run_handovers
from node.migration.mirror.rounds import describe, run_mirror
from proxy.logs.console import note
from proxy.net.memory_file import memory_file

_ADVICE = "Check that Consul is running, and that Lictor's servers can reach it"


def main() -> None:
    """Run until the migration has ended, or the server has exited."""
    access = msgspec.json.decode(sys.stdin.buffer.readline(), type=MigrationAccess)
    server = socket.socket(fileno=int(sys.argv[1]))
    lictor = Lictor(ApiClient(token=access.lictor_token, connect=partial(_connect, server)))
    with ExitStack() as files:
        consul = _consul(access, files)
        for work in (sys.stdin.buffer.read, partial(run_handovers, consul, lictor)):
            threading.Thread(target=_exit_after, args=(work,)).start()
        _exit_after(partial(run_mirror, consul, lictor, LEADERS_MIRROR, lambda report: note(describe(report))))


def _exit_after(work: Callable[[], object]) -> None:
    """End the process with this work, since the other threads cannot be interrupted."""
    try:
        work()
    except Exception:  # noqa: BLE001 - a bug: the server logs it, and starts a new worker
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _connect(server: socket.socket, timeout_s: float) -> socket.socket:
    ours, theirs = socket.socketpair()
    with theirs:
        socket.send_fds(server, [b"c"], [theirs.fileno()])
    ours.settimeout(timeout_s)
    return ours


def _consul(access: MigrationAccess, files: ExitStack) -> Consul:
    def file_with(pem: str) -> str:
        return files.enter_context(memory_file(pem.encode())) if pem else ""

    tls = TlsSettings(
        ca_file=file_with(access.consul.ca_pem),
        cert_file=file_with(access.client_cert_pem),
        key_file=file_with(access.client_key_pem),
        server_name=access.consul.server_name,
        flag_prefix="-from-",
    )
    return Consul(
        [ApiClient(url, token=access.consul_token, tls=tls, unreachable_advice=_ADVICE) for url in access.consul.urls]
    )


if __name__ == "__main__":
    main()
