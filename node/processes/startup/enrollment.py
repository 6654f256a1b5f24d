"""A host's first join, with any credential: one loop, one retry policy, and one way to store the result."""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from node.backend.rpc.join import Joined
from node.config.settings import JoinSettings
from node.errors import NodeError, Refused
from node.host.directory import HostDirectory
from node.host.files import write_private
from node.host.host_tokens import save_tokens
from node.security.tls.certificates import create_directory, install
from node.security.tls.contexts import TlsFiles

log = logging.getLogger("lictor.join")

RETRY_S = 1.0
REPORT_INTERVAL_S = 30.0
REPLACE_WAIT_S = 60.0
"""How long a name may count as taken: it may be that of the dead node which this host replaces."""
NAME_TAKEN = 409


class Credential(Protocol):
    """What a host proves to get its certificate; see `node.processes.startup.credentials`."""

    async def present(self, node: str) -> Joined:
        """Ask each known server once. Raises NodeError."""

    def is_rejected(self, error: NodeError) -> bool:
        """Whether another attempt would fail in the same way."""


def patience_of(settings: JoinSettings) -> float:
    """Return for how many seconds a host with these settings tries to join."""
    return settings.retry_max * settings.retry_interval_s if settings.retry_max else math.inf


async def enroll(
    credential: Credential, node: str, patience_s: float, report: Callable[[str], object] = log.warning
) -> Joined:
    """Present a credential until a server accepts it, or ``patience_s`` has passed. Raises NodeError."""
    started_at = time.monotonic()
    reported = ""
    reported_at = started_at
    while True:
        try:
            return await credential.present(node)
        except NodeError as error:
            is_taken = isinstance(error, Refused) and error.http_status == NAME_TAKEN
            limit_s = max(patience_s, REPLACE_WAIT_S) if is_taken else patience_s
            now = time.monotonic()
            if credential.is_rejected(error) or now - started_at >= limit_s:
                raise
            if str(error) != reported or now - reported_at > REPORT_INTERVAL_S:
                reported = str(error)
                reported_at = now
                report(f"{error}. {node} cannot join yet, and keeps trying")
        await asyncio.sleep(RETRY_S)


def install_joined(joined: Joined, directory: Path, node: str) -> None:
    """Write a host's ACL tokens, its keys, and last its certificate. Raises NodeError, OSError."""
    reply = joined.reply
    files = TlsFiles(HostDirectory(directory).tls)
    create_directory(files.directory)
    save_tokens(directory, reply.acl_tokens)
    keys = {files.cluster_key: reply.cluster_key, files.join_key: reply.join_key, files.ca_key: reply.ca_key.encode()}
    for path, key in keys.items():
        if key:
            write_private(path, key)
    install(files, node, joined.key, reply.certificate, reply.trusted)
