"""Renewal of a running node's certificate, at two thirds of its lifetime and when the node CA changes.

A certificate that is not valid yet is renewed too. Nobody can tell whether the clock was wrong then or is wrong now,
so the servers issue one that is valid in both cases (`node.security.tls.certificates.sign_node`).

If the servers cannot issue certificates, because none of them has the CA's key, only expiry warnings are logged.
"""

import asyncio
import datetime
import importlib
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import msgspec

from node.errors import NodeError, PkiError, Refused
from node.security.tls.contexts import TlsFiles
from node.security.tls.expiry import (
    adopted_trust_version,
    datacenter_error,
    expiry_warning,
    require_better,
    summary_of,
)
from node.security.tls.wrong_datacenter import WrongDatacenter
from node.tasks import wait_for_event
from proxy.net.jobs import rounds
from raftstate.backoff import Backoff
from raftstate.clock import utc_now

log = logging.getLogger("lictor.certificates")

CHECK_INTERVAL_S = 30.0
"""Short, because the clock may jump."""
RETRY_S_MIN = 2.0
RETRY_S_MAX = 30.0
"""Short, because a rotation of the node CA waits for every live node, also for one that had a full disk."""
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
        self._in_use = self._read_files()
        self.warning = ""
        self.failure = ""
        """Why the last renewal has failed."""
        self.is_refused = False
        """Whether the servers have rejected the last renewal."""
        self._warned_on: datetime.date | None = None
        self.wrong_datacenter: WrongDatacenter | None = datacenter_error(files, node, datacenter)
        """Set if the certificate in use is for another datacenter."""
        if self.wrong_datacenter is not None:
            log.warning("other nodes and datacenters will reject this node, because %s", self.wrong_datacenter)

    def set_node_name(self, node: str) -> None:
        """Switch to the certificate that was issued for another node name."""
        self.version = adopted_trust_version(self._files, node)
        self._node = node
        self._in_use = self._read_files()
        self._wake.set()

    def is_file_replaced(self) -> bool:
        """Whether someone else has replaced the certificate, its key or the CAs. Blocks on disk I/O."""
        if self._has_ca_changed:  # a renewal follows; the nodes of a local cluster share the file of the CAs
            return False
        return self._read_files() != self._in_use

    def _read_files(self) -> list[bytes]:
        files = self._files
        try:
            return [path.read_bytes() for path in (files.cert(self._node), files.key(self._node), files.ca)]
        except OSError:
            return []

    def announce(self, version: str) -> None:
        """Record the version of the trusted CAs that the servers announce; empty if they issue no certificates."""
        if version != self._announced:
            self._announced = version
            self._wake.set()

    @property
    def expires_at(self) -> datetime.datetime:
        """When the certificate expires."""
        return summary_of(self._files.cert(self._node)).not_after

    @property
    def has_expired(self) -> bool:
        """Raises PkiError if the certificate cannot be read."""
        return self.expires_at <= utc_now()

    async def run(self) -> None:
        """Renew the certificate whenever it is due."""
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        for _ in rounds():
            self._wake.clear()
            self.failure = await self._attempt() if self._is_due() else ""
            self._warn()
            if self._is_due():  # it has failed, or the signing server had not seen the CA change yet
                await wait_for_event(self._wake, backoff.next_s())
            else:
                backoff.reset()
                await wait_for_event(self._wake, CHECK_INTERVAL_S)

    @property
    def _has_ca_changed(self) -> bool:
        return self._announced not in ("", self.version)

    def _is_due(self) -> bool:
        try:
            summary = summary_of(self._files.cert(self._node))
        except PkiError:
            return bool(self._announced)
        if not self._announced:  # no announcement reaches a node whose certificate has expired
            return summary.not_after <= utc_now()
        renew_at = summary.not_before + (summary.not_after - summary.not_before) * RENEWAL_FRACTION
        return self._has_ca_changed or not summary.not_before <= utc_now() < renew_at

    async def _attempt(self) -> str:
        """Try to renew the certificate; return why that has failed."""
        if self._has_ca_changed:
            await asyncio.sleep(random.uniform(0.0, self._spread_s))
        try:
            await self._renew()
        except (NodeError, OSError) as error:
            self.is_refused = isinstance(error, Refused)
            if str(error) != self.failure:
                log.warning("cannot renew the node's certificate yet: %s", error)
            return str(error)
        self.is_refused = False
        return ""

    def lockout(self) -> str:
        """Return why the servers reject this node, if that is because of its certificate's expiry."""
        with suppress(PkiError):
            if self.has_expired:
                now = utc_now()
                reading = f"this host's clock reads {now:%Y-%m-%d %H:%M} UTC"
                return f"{expiry_warning(self.expires_at, now)} ({reading}). Renewal: {self.failure or 'pending'}"
        return ""

    async def _renew(self) -> None:
        certificates: Any = await asyncio.to_thread(importlib.import_module, "node.security.tls.certificates")
        key, csr = await asyncio.to_thread(certificates.create_csr, self._node)
        reply = await self._sign_csr(csr)
        if not self._has_ca_changed:  # or one wrong clock could hold up the replacement of a leaked CA
            require_better(reply.certificate, self._files.cert(self._node), utc_now())
        await asyncio.to_thread(certificates.install, self._files, self._node, key, reply.certificate, reply.trusted)
        self.version = adopted_trust_version(self._files, self._node)
        self._in_use = self._read_files()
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


_ADVICE = "if the clock is right and no renewal follows, see docs/tasks/certificates.md#troubleshooting"
