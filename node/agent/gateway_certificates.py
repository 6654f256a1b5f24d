"""The certificates that a gateway's listeners name, with their private keys, which a server unseals."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

from node.agent.cache.saved_view import certificate_of
from node.agent.leaf import LeafEntry
from node.agent.views import HeldViews, View
from node.errors import NodeError
from node.tasks import Tasks
from node.verbs import OpenKeys
from raftstate.chain.ingress import INGRESS
from raftstate.chain.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.chain.kinds.api_gateway import CertificateRef, Listener
from raftstate.chain.kinds.certificates import FILE_SYSTEM_CERTIFICATE, KEY_FIELD
from raftstate.model.sidecar import ListenerCertificate

log = logging.getLogger("lictor.agent")
RETRY_MIN_S, RETRY_MAX_S = 0.25, 5.0

Ask = Callable[[OpenKeys], Awaitable[dict[str, str]]]
"""Has a server run the verb."""


class KeyCache(Protocol):
    """Where private keys are kept for the next start of a gateway."""

    def private_key(self, view: View, certificate: str) -> str:
        """Return the key of the certificate in a view; empty if it is not cached."""

    def keep_private_key(self, view: View, certificate: str, private_key: str) -> None:
        """Cache the key of the certificate in a view."""


class GatewayCertificates:
    """Follows the certificates of one gateway."""

    def __init__(
        self,
        gateway: str,
        node: str,
        ask: Ask,
        held: HeldViews,
        changed: Callable[[], None],
        own: LeafEntry,
        cache: KeyCache | None = None,
    ) -> None:
        """``changed`` is called when keys have arrived. ``own``: the gateway's mesh identity, which listeners of an
        ``ingress-gateway`` present."""
        self._own, self._cache = own, cache
        self._gateway, self._node, self._ask, self._held, self._changed = gateway, node, ask, held, changed
        self._entries: dict[CertificateRef, View] = {}
        self._keys: dict[str, str] = {}
        """By certificate."""
        self._pending: set[CertificateRef] = set()
        self._tasks = Tasks("gateway certificates")
        self._asking = False
        self._retry_s = RETRY_MIN_S

    async def close(self) -> None:
        """Ask for no more keys."""
        await self._tasks.close()

    @property
    def pending(self) -> bool:
        """Whether a certificate or a key is still awaited."""
        return bool(self._pending)

    def retain(self, listeners: Iterable[Listener]) -> None:
        """Stop following the certificates that none of these listeners names."""
        named = {one for listener in listeners for one in _named_by(listener)}
        self._pending &= named
        for unused in self._entries.keys() - named:
            self._held.release(self._entries.pop(unused))

    def of(self, listener: Listener) -> tuple[ListenerCertificate, ...] | None:
        """Return a listener's certificates in its order, without those that do not exist; None while one is
        awaited."""
        found: list[ListenerCertificate] = []
        complete = True
        for one in _named_by(listener):
            resolved = self._mesh_certificate() if one.kind == INGRESS else self._stored(one)
            if resolved is None:
                self._pending.add(one)
                complete = False
            else:
                self._pending.discard(one)
                found += resolved
        return tuple(found) if complete else None

    def _mesh_certificate(self) -> tuple[ListenerCertificate] | None:
        leaf = self._own.leaf
        if leaf is None or not self._own.names_hosts:
            return None
        return (ListenerCertificate(leaf.cert_pem, leaf.private_key_pem, of_mesh=True),)

    def _stored(self, one: CertificateRef) -> tuple[ListenerCertificate, ...] | None:
        """Return the certificate of an entry, or nothing if it has none; None while that or its key is awaited."""
        view = self._view(one)
        if not view.known:
            return None
        if not (certificate := certificate_of(view)):
            return ()
        from_files = one.kind == FILE_SYSTEM_CERTIFICATE.name
        key = str(view.row[KEY_FIELD]) if from_files else self._key(view, certificate)
        if not key:
            self._ask_for_keys(certificate)
            return None
        return view.memo(("with key", key), lambda: (ListenerCertificate(certificate, key, from_files=from_files),))

    def _key(self, view: View, certificate: str) -> str:
        key = self._keys.get(certificate, "")
        if self._cache is None:
            return key
        if key:
            self._cache.keep_private_key(view, certificate, key)
        return key or self._cache.private_key(view, certificate)

    def _view(self, one: CertificateRef) -> View:
        """Return the view of a certificate's entry; for an ACME certificate, of what has been issued."""
        if one not in self._entries:
            if one.kind == ACME_CERTIFICATE.name:
                self._entries[one] = self._held.hold("public_certificates.get", {"name": one.name})
            else:
                self._entries[one] = self._held.hold("config.get", {"kind": one.kind, "name": one.name})
        return self._entries[one]

    def _ask_for_keys(self, certificate: str) -> None:
        if not self._asking:
            self._asking = True
            self._tasks.spawn(self._take_keys(certificate))

    async def _take_keys(self, certificate: str) -> None:
        """Fetch the keys of all certificates; the server that responds may not have this one yet."""
        try:
            self._keys = await self._ask(OpenKeys(self._gateway, self._node))
        except NodeError as error:
            log.warning("gateway %s: cannot get the private keys of its certificates: %s", self._gateway, error)
        if certificate in self._keys:
            self._retry_s = RETRY_MIN_S
        else:
            await asyncio.sleep(self._retry_s)
            self._retry_s = min(2 * self._retry_s, RETRY_MAX_S)
        self._asking = False
        self._changed()


def _named_by(listener: Listener) -> tuple[CertificateRef, ...]:
    return listener.tls.certificates if listener.tls is not None else ()
