"""A client agent's certificate, which identifies it to the servers. It is replaced when the node is renamed."""

import asyncio
import importlib
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from node.config.settings import CLIENT, NodeConfig
from node.config.state_ownership import certified_name, store_certified_name
from node.errors import PkiError
from node.host.paths import exists
from node.security.tls.contexts import TlsFiles
from node.security.tls.renewal import CertificateReply

log = logging.getLogger("lictor.certificates")


class ClientCertificate:
    """Tracks which node name the certificate in use has, and switches it after a rename. See
    `node.agent.renaming`."""

    def __init__(
        self,
        files: TlsFiles,
        node: NodeConfig,
        datacenter: str,
        send_request: Callable[[str, str], Awaitable[CertificateReply]],
        on_changed: Callable[[], None],
    ) -> None:
        """``send_request(csr_pem, node)`` asks the servers to sign a CSR for a name."""
        self._files = files
        self._node = node
        self._datacenter = datacenter
        self._send_request = send_request
        self._on_changed = on_changed
        previous = certified_name(node.data_dir)
        self.name = previous if previous and exists(files.cert(previous)) else node.name
        """The node's name in the certificate that it uses."""
        if not previous:
            store_certified_name(node.data_dir, self.name)

    @property
    def has_old_name(self) -> bool:
        """Whether the certificate still has the node's previous name."""
        return self.name != self._node.name

    async def prepare(self) -> None:
        """Get a certificate with the new name from the servers, unless one exists. Raises NodeError, OSError."""
        name = self._node.name
        if exists(self._files.cert(name)):
            return
        certificates: Any = await asyncio.to_thread(importlib.import_module, "node.security.tls.certificates")
        key, csr = await asyncio.to_thread(certificates.create_csr, name)
        reply = await self._send_request(csr, name)
        if not certificates.matches_node(reply.certificate, name, CLIENT, self._datacenter):
            raise PkiError(f"the servers have sent a certificate that is not for {name}")
        await asyncio.to_thread(certificates.install, self._files, name, key, reply.certificate, reply.trusted)

    async def change(self) -> None:
        """Switch to the certificate with the new name. Raises OSError."""
        self.name = self._node.name
        self._on_changed()
        await asyncio.to_thread(store_certified_name, self._node.data_dir, self.name)
