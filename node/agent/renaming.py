"""Renames a node: its catalog rows move to the new name, and its certificate is reissued.

The catalog identifies a host by its node ID. The node keeps its old name until the catalog accepts the new one.

Hostnames change, and containers are recreated on existing volumes. A node identified by name would bootstrap an
empty cluster next to its own data, so a node always adopts its data directory, and the catalog identifies it by node
ID.

- A rename is a single Raft write. Deregistering the node and registering it again would destroy the node's sessions
  and their locked keys.
- A server's certificate keeps its Raft ID, because votes and logs refer to it.
- A client's certificate contains its name, which determines its permissions. It keeps the old name until it gets a
  certificate for the new one. That name must be unused, so a stolen certificate cannot take over another node.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Protocol

from node.backend.acl.tokens import using_token
from node.backend.interface import Backend
from node.errors import NodeError, Refused
from node.tasks import Tasks
from raftstate.state.commands import RenameNode

log = logging.getLogger("lictor.agent.sync")

RETRY_MIN_S = 0.5
RETRY_MAX_S = 3.0


class Certificate(Protocol):
    """The certificate that identifies this node to the servers."""

    @property
    def has_old_name(self) -> bool:
        """Whether the certificate has the node's previous name."""

    async def prepare(self) -> None:
        """Obtain a certificate with the new name. Raises NodeError, OSError."""

    async def change(self) -> None:
        """Switch to the new certificate. Raises NodeError, OSError."""


class NodeRenamer:
    """Renames this node in the catalog if its name there differs from the configured one."""

    def __init__(
        self,
        backend: Backend,
        node: str,
        node_id: Callable[[], str],
        certificate: Certificate | None,
        token: Callable[[], str],
    ) -> None:
        """``token`` returns the ACL token secret to use if the certificate does not authorize the rename."""
        self._backend = backend
        self._node = node
        self._node_id = node_id
        self._certificate = certificate
        self._token = token
        self.done = False
        self.old_name = ""
        """The old name, while the catalog still uses it."""
        self.refusal = ""
        """Why the servers have rejected the last attempt."""
        self._tasks = Tasks("renaming")

    @property
    def is_due(self) -> bool:
        """Whether the certificate shows that a rename is needed."""
        return not self.done and self._certificate is not None and self._certificate.has_old_name

    def start(self, on_change: Callable[[], None]) -> None:
        """Start the rename unless it is already running.

        ``on_change`` is called once the old name is known, and again when the rename is complete.
        """
        if not self.done and not len(self._tasks):
            self._tasks.spawn(self._retry_loop(on_change))

    async def stop(self) -> None:
        """Cancel the rename. The next start resumes it."""
        await self._tasks.close()

    async def _retry_loop(self, on_change: Callable[[], None]) -> None:
        last_error = ""
        while not self.done:
            try:
                await self._rename(on_change)
                self.done = True
                self.old_name = ""
                self.refusal = ""
            except (NodeError, OSError) as error:
                self.refusal = str(error) if isinstance(error, Refused) else ""
                if last_error != str(error):
                    last_error = str(error)
                    log.warning(
                        "cannot rename this node to %s yet, so it keeps its old name in the cluster: %s",
                        self._node,
                        last_error,
                    )
                await asyncio.sleep(random.uniform(RETRY_MIN_S, RETRY_MAX_S))
        on_change()

    async def _rename(self, on_change: Callable[[], None]) -> None:
        certificate = self._certificate if self._certificate is not None and self._certificate.has_old_name else None
        id = self._node_id()
        old_name = (await self._backend.query("catalog.node_name", {"id": id})).value or ""
        if old_name == self._node:
            old_name = ""
        if old_name != self.old_name:
            self.old_name = old_name
            on_change()
        if certificate is not None:
            await certificate.prepare()
        if old_name:
            with using_token(self._token()):
                (await self._backend.apply(RenameNode(old_name, self._node, id))).unwrap()
            log.warning("node %s: renamed in the cluster; its previous name was %s", self._node, old_name)
        if certificate is not None:
            await certificate.change()
