"""The certificates and private keys of a gateway's listeners. The keys are fetched from a server, which decrypts
them."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Protocol

from node.agent.proxy_config.cache.saved_view import certificate_of
from node.agent.proxy_config.leaf import LeafEntry
from node.backend.protocol.operator_rpcs import OpenKeys
from node.backend.state_reads.live_views import View, ViewSet
from node.errors import NodeError
from node.tasks import Tasks
from raftstate.backoff import Backoff
from raftstate.entries.ingress import INGRESS
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.api_gateway import CertificateRef, Listener
from raftstate.entries.kinds.certificates import FILE_SYSTEM_CERTIFICATE, KEY_FIELD
from raftstate.model.proxy.sidecar import ListenerCertificate

log = logging.getLogger("lictor.agent")
RETRY_MIN_S = 0.25
RETRY_MAX_S = 5.0

SendRequest = Callable[[OpenKeys], Awaitable[dict[str, str]]]
"""Sends the request to a server."""


class KeyCache(Protocol):
    """Where private keys are kept for the next start of a gateway."""

    def private_key(self, view: View, certificate: str) -> str:
        """Return the key of the certificate in a view; empty if it is not cached."""

    def save_private_key(self, view: View, certificate: str, private_key: str) -> None:
        """Cache the key of the certificate in a view."""


class GatewayCertificates:
    """Watches the certificates of one gateway."""

    def __init__(
        self,
        gateway: str,
        node: str,
        send_request: SendRequest,
        view_set: ViewSet,
        changed: Callable[[], None],
        leaf: LeafEntry,
        cache: KeyCache | None = None,
    ) -> None:
        """``changed`` is called when keys arrive.

        ``leaf`` is the gateway's leaf certificate, which the listeners of an ``ingress-gateway`` present.
        """
        self._leaf = leaf
        self._cache = cache
        self._gateway = gateway
        self._node = node
        self._send_request = send_request
        self._views = view_set
        self._changed = changed
        self._entries: dict[CertificateRef, tuple[View, Callable[[], None]]] = {}
        """Each view, with the function that unsubscribes from it."""
        self._ready: dict[CertificateRef, tuple[ListenerCertificate, ...]] = {}
        """The results of `_stored`, each cached until its view changes."""
        self._with_keys: dict[CertificateRef, ListenerCertificate] = {}
        """For each entry, the latest certificate whose key is known."""
        self._missing_keys: dict[CertificateRef, str] = {}
        """Certificates whose keys must be fetched."""
        self._fetched: dict[str, str] = {}
        """The keys in the last response, by certificate."""
        self._pending: set[CertificateRef] = set()
        self._tasks = Tasks("gateway certificates")
        self._fetching = False
        self._backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S, jitter=0.0)

    async def close(self) -> None:
        """Stop fetching keys."""
        await self._tasks.close()

    @property
    def pending(self) -> bool:
        """Whether a certificate or key has yet to arrive."""
        return bool(self._pending)

    def retain(self, listeners: Iterable[Listener]) -> None:
        """Stop watching the certificates that none of these listeners uses."""
        used_refs = {item for listener in listeners for item in _certificate_refs(listener)}
        self._pending &= used_refs
        for unused_ref in self._entries.keys() - used_refs:
            view, stop_listening = self._entries.pop(unused_ref)
            stop_listening()
            self._views.release(view)
            for table in (self._ready, self._with_keys, self._missing_keys):
                table.pop(unused_ref, None)

    def for_listener(self, listener: Listener) -> tuple[ListenerCertificate, ...] | None:
        """Return a listener's certificates in order, skipping any that do not exist.

        Returns None while a certificate or key has yet to arrive.
        """
        certificates: list[ListenerCertificate] = []
        complete = True
        for ref in _certificate_refs(listener):
            if ref in self._ready:
                certificates += self._ready[ref]
                continue
            ref_certificates = self._mesh_certificate() if ref.kind == INGRESS else self._stored(ref)
            if ref_certificates is None:
                self._pending.add(ref)
                complete = False
            else:
                self._pending.discard(ref)
                certificates += ref_certificates
        return tuple(certificates) if complete else None

    def _mesh_certificate(self) -> tuple[ListenerCertificate] | None:
        leaf = self._leaf.leaf
        if leaf is None or not self._leaf.covers_hosts:
            return None
        return (ListenerCertificate(self._leaf.for_outside(leaf).cert_pem, leaf.private_key_pem, mesh_issued=True),)

    def _stored(self, ref: CertificateRef) -> tuple[ListenerCertificate, ...] | None:
        """Return an entry's certificate, or an empty tuple if it has no certificate.

        Returns None while the certificate or its key has yet to arrive.
        """
        view = self._view(ref)
        if not view.is_loaded:
            return None
        self._missing_keys.pop(ref, None)
        if not (certificate := certificate_of(view)):
            self._ready[ref] = ()
        elif ref.kind == FILE_SYSTEM_CERTIFICATE.name:
            self._ready[ref] = (ListenerCertificate(certificate, str(view.row[KEY_FIELD]), from_files=True),)
        elif key := self._key(ref, view, certificate):
            with_key = ListenerCertificate(certificate, key)
            self._with_keys[ref] = with_key
            if not self._cache_key(view, with_key):
                return (with_key,)
            self._ready[ref] = (with_key,)
        else:
            self._missing_keys[ref] = certificate
            self._start_fetch()
        return self._ready.get(ref)

    def _key(self, ref: CertificateRef, view: View, certificate: str) -> str:
        """Return a certificate's key; empty if it must be fetched."""
        if (last := self._with_keys.get(ref)) is not None and last.certificate == certificate:
            return last.private_key
        cached_key = self._cache.private_key(view, certificate) if self._cache is not None else ""
        return self._fetched.get(certificate) or cached_key

    def _cache_key(self, view: View, certificate: ListenerCertificate) -> bool:
        """Cache a key for the gateway's next start. Return False if it could not be cached yet."""
        if self._cache is None:
            return True
        self._cache.save_private_key(view, certificate.certificate, certificate.private_key)
        return bool(self._cache.private_key(view, certificate.certificate))

    def _view(self, ref: CertificateRef) -> View:
        """Return the view of a certificate's entry or, for ACME, of the issued certificate."""
        if ref not in self._entries:
            if ref.kind == ACME_CERTIFICATE.name:
                view = self._views.acquire("public_certificates.get", {"name": ref.name})
            else:
                view = self._views.acquire("config.get", {"kind": ref.kind, "name": ref.name})
            self._entries[ref] = view, view.listen(partial(self._invalidate, ref))
        return self._entries[ref][0]

    def _invalidate(self, ref: CertificateRef) -> None:
        self._ready.pop(ref, None)

    def _start_fetch(self) -> None:
        if not self._fetching:
            self._fetching = True
            self._tasks.spawn(self._fetch_keys())

    async def _fetch_keys(self) -> None:
        """Fetch the missing keys; the server that responds may not have all of these certificates yet."""
        missing = dict(self._missing_keys)
        try:
            self._fetched = await self._send_request(
                OpenKeys(self._gateway, self._node, tuple(item.name for item in missing))
            )
        except NodeError as error:
            log.warning("gateway %s: cannot get the private keys of its certificates: %s", self._gateway, error)
        if self._fetched.keys() >= set(missing.values()):
            self._backoff.reset()
        else:
            self._changed()  # apply the keys that did arrive before waiting to retry
            await asyncio.sleep(self._backoff.next_s())
        self._fetching = False
        self._changed()


def _certificate_refs(listener: Listener) -> tuple[CertificateRef, ...]:
    return listener.tls.certificates if listener.tls is not None else ()
