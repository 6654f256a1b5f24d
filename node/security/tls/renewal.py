"""Renewal of a running node's certificate, at two thirds of its lifetime and when the node CA changes.

A certificate that was issued while a clock ran ahead is renewed too.
If the servers cannot issue certificates, because none of them has the CA's key, only expiry warnings are logged.
"""

from __future__ import annotations

import asyncio
import datetime
import importlib
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from node.errors import NodeError, PkiError
from node.security.tls.contexts import TlsFiles
from node.security.tls.expiry import adopted_trust_version, datacenter_error, expiry_warning, summary_of
from node.security.tls.wrong_datacenter import WrongDatacenter
from node.tasks import wait_for_event
from proxy.net.jobs import rounds
from raftstate.clock import utc_now

log = logging.getLogger("lictor.certificates")

CHECK_INTERVAL_S = 3600.0
RETRY_S_MAX = 300.0
RENEWAL_FRACTION = 2 / 3


class CertificateReply(msgspec.Struct, frozen=True, array_like=True):
    """A node's certificate and the CAs that all nodes trust, both in PEM format."""

    certificate: str
    trusted: str


class CertificateRenewal:
    """Keeps one node's certificate valid. `sign_csr` has the servers sign a CSR."""

    def __init__(
        self,
        files: TlsFiles,
        node: str,
        sign_csr: Callable[[str], Awaitable[CertificateReply]],
        on_renewed: Callable[[], None],
        *,
        datacenter: str,
        spread_s: float,
    ) -> None:
        """``on_renewed`` is called when the new files are in place. ``spread_s``: the period over which nodes spread
        their renewals after a CA change."""
        self._files = files
        self._node = node
        self._sign_csr = sign_csr
        self._on_renewed = on_renewed
        self._datacenter = datacenter
        self._spread_s = spread_s
        self._wake = asyncio.Event()
        self._announced = ""
        self.version = adopted_trust_version(files, node)
        """Version of the trusted CAs that this node uses."""
        self.warning = ""
        self._warned_on: datetime.date | None = None
        self.wrong_datacenter: WrongDatacenter | None = datacenter_error(files, node, datacenter)
        """Set if the certificate in use is for another datacenter."""
        if self.wrong_datacenter is not None:
            log.warning("other nodes and datacenters will reject this node, because %s", self.wrong_datacenter)

    def set_node_name(self, node: str) -> None:
        """Switch to the certificate that was issued for another node name."""
        self.version = adopted_trust_version(self._files, node)
        self._node = node
        self._wake.set()

    def announce(self, version: str) -> None:
        """Record the version of the trusted CAs that the servers announce; empty if they issue no certificates."""
        if version != self._announced:
            self._announced = version
            self._wake.set()

    @property
    def expires_at(self) -> datetime.datetime:
        """When the certificate expires."""
        return summary_of(self._files.cert(self._node)).not_after

    async def run(self) -> None:
        """Renew the certificate whenever it is due."""
        attempts = 0
        for _ in rounds():
            self._wake.clear()
            delay_s = CHECK_INTERVAL_S
            if self._announced and self._is_due():
                if self.version != self._announced:
                    await asyncio.sleep(random.uniform(0.0, self._spread_s))
                try:
                    await self._renew()
                except (NodeError, OSError) as error:
                    log.warning("cannot renew the node's certificate yet: %s", error)
            # Retry if renewal failed, or if the signing server had not seen the CA change yet.
            attempts = attempts + 1 if self._announced and self._is_due() else 0
            if attempts:
                delay_s = min(RETRY_S_MAX, 2.0**attempts) * random.uniform(0.5, 1.0)
            self._warn()
            await wait_for_event(self._wake, delay_s)

    def _is_due(self) -> bool:
        try:
            summary = summary_of(self._files.cert(self._node))
        except PkiError:
            return True
        renew_at = summary.not_before + (summary.not_after - summary.not_before) * RENEWAL_FRACTION
        return self.version != self._announced or not summary.not_before <= utc_now() < renew_at

    async def _renew(self) -> None:
        certificates: Any = await asyncio.to_thread(importlib.import_module, "node.security.tls.certificates")
        key, csr = await asyncio.to_thread(certificates.create_csr, self._node)
        reply = await self._sign_csr(csr)
        await asyncio.to_thread(certificates.install, self._files, self._node, key, reply.certificate, reply.trusted)
        self.version = adopted_trust_version(self._files, self._node)
        self.wrong_datacenter = datacenter_error(self._files, self._node, self._datacenter)
        self._on_renewed()
        log.info("renewed the node's certificate; it expires at %s", f"{self.expires_at:%Y-%m-%d %H:%M} UTC")

    def _warn(self) -> None:
        """Log an approaching expiry once a day, and the expiry itself once."""
        try:
            not_after = self.expires_at
        except PkiError as error:
            self.warning = str(error)
            return
        now = utc_now()
        self.warning = expiry_warning(not_after, now)
        if self.warning and self._warned_on != (not_after.date() if not_after <= now else now.date()):
            self._warned_on = not_after.date() if not_after <= now else now.date()
            log.warning("%s: %s", self.warning, _ADVICE)


_ADVICE = "issue a new one with `lictor tls cert create` and restart the node, or rejoin it with a join token"
