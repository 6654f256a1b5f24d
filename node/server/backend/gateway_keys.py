"""Private keys of gateway certificates: encrypted with the cluster key, and decrypted for the gateways using them."""

import asyncio
import base64
from collections.abc import Callable, Iterator
from contextlib import suppress

import msgspec

from node.backend.protocol.operator_rpcs import OpenKeys, SealKey
from node.errors import BadRequest, Refused
from node.security.tls.served_certificates import key_problem
from node.server.backend.token_secrets import TokenSecrets
from raftstate.entries.key_material import SECRET_FIELDS
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.api_gateway import API_GATEWAY, CertificateRef, GatewayEntry
from raftstate.entries.kinds.certificates import CERTIFICATE_FIELD, INLINE_CERTIFICATE, KEY_FIELD, SEALED
from raftstate.model.rows.acme import certificate_key_name
from raftstate.model.rows.catalog import GATEWAYS
from raftstate.model.rows.cluster_keys import account_secret_name, certificate_secret_name
from raftstate.model.values import pem
from raftstate.state.acme_certificates import AcmeCertificates
from raftstate.state.store import Store


class GatewayKeys:
    """Handles the ``certificate.seal`` and ``certificate.open`` RPCs on a server."""

    def __init__(self, store: Callable[[], Store], secrets: TokenSecrets) -> None:
        self._store = store
        self._secrets = secrets

    async def seal(self, request: SealKey) -> str:
        """Return the encrypted key of a certificate or an account. The same key always gives the same ciphertext.

        Raises BadRequest for a pair that a gateway could not serve, unless exactly this pair is already stored.
        """
        name = request.name
        key = request.key
        kind = (ACME_CERTIFICATE if request.account else INLINE_CERTIFICATE).name
        if not request.account and self._is_stored(name, request.certificate, key):
            return self.encrypt_if_plain(kind, name, self.decrypt_if_sealed(kind, name, key))
        if key.startswith(SEALED):
            try:
                key = self.decrypt(
                    account_secret_name(name) if request.account else certificate_secret_name(name), key
                )
            except ValueError:
                raise BadRequest(
                    f"{kind} {name!r}: {' or '.join(SECRET_FIELDS[kind])} was stored by another cluster"
                ) from None
        if not request.account and (problem := await asyncio.to_thread(key_problem, request.certificate, key)):
            raise BadRequest(f"{kind} {name!r}: {problem}")
        return self.encrypt(kind, name, key)

    def encrypt(self, kind: str, name: str, key: str) -> str:
        """Return the encrypted value of an entry's secret field, without validating it."""
        if kind == ACME_CERTIFICATE.name:
            data = self._secrets.seal(account_secret_name(name), key)
        else:
            data = self._secrets.seal(certificate_secret_name(name), pem.private_keys(key) or key)
        return SEALED + base64.b64encode(data).decode()

    def encrypt_if_plain(self, kind: str, name: str, key: str) -> str:
        """Like `encrypt`, but a value that is empty or encrypted already is returned unchanged."""
        return self.encrypt(kind, name, key) if key and not key.startswith(SEALED) else key

    def decrypt_if_sealed(self, kind: str, name: str, key: str) -> str:
        """Reverse `encrypt_if_plain`. A value that another cluster encrypted is returned unchanged."""
        sealed_as = account_secret_name(name) if kind == ACME_CERTIFICATE.name else certificate_secret_name(name)
        with suppress(ValueError):
            return self.decrypt(sealed_as, key) if key.startswith(SEALED) else key
        return key

    def _is_stored(self, name: str, certificate: str, key: str) -> bool:
        entries = self._store().config_entries
        row = entries.rows.get((INLINE_CERTIFICATE.name, name))
        if row is None or entries.readable(row)[CERTIFICATE_FIELD] != certificate:
            return False
        stored = str(row.entry.get(KEY_FIELD, ""))
        sealed = [
            self.encrypt_if_plain(row.kind, name, self.decrypt_if_sealed(row.kind, name, item))
            for item in (stored, key)
        ]  # with the same key
        return sealed[0] == sealed[1]

    def decrypt(self, name: str, key: str) -> str:
        """Decrypt a key that was encrypted under a name. Raises ValueError."""
        return self._secrets.decrypt(name, base64.b64decode(key.removeprefix(SEALED), validate=True))

    def account_key(self, name: str, sealed: str) -> str:
        """Return the key of an ``acme-certificate``'s external account, or its TSIG secret. Raises Refused."""
        try:
            return self.decrypt(account_secret_name(name), sealed)
        except ValueError:
            raise Refused(
                f"{' or '.join(SECRET_FIELDS[ACME_CERTIFICATE.name])} was stored by another cluster: write it again"
            ) from None

    async def open(self, request: OpenKeys) -> dict[str, str]:
        """Return the keys of the certificates that a gateway's listeners use. The gateway must run on the calling
        node."""
        store = self._store()
        gateway = request.gateway
        node = request.node
        instances = store.services.by_name.get(gateway, {})
        if not any(row.node == node and row.kind in GATEWAYS for row in instances.values()):
            raise Refused(f"there is no gateway {gateway!r} on {node}", http_status=403)
        row = store.config_entries.rows.get((API_GATEWAY.name, gateway))
        entry = msgspec.convert(row.entry, GatewayEntry) if row is not None else GatewayEntry()
        refs = {
            item for listener in entry.listeners if listener.tls is not None for item in listener.tls.certificates
        }
        if names := set(request.names):
            refs = {ref for ref in refs if ref.name in names}
        stored = {name: (certificate, key) for ref in refs for name, certificate, key in _stored_keys(store, ref)}
        opened = self._secrets.open({name: key for name, (_, key) in stored.items()})
        return {stored[name][0]: key for name, key in opened.items()}


def _stored_keys(store: Store, ref: CertificateRef) -> Iterator[tuple[str, str, bytes]]:
    """Yield the encryption name, the certificate and the encrypted key, if they are stored."""
    if ref.kind == ACME_CERTIFICATE.name:
        issued = store.of(AcmeCertificates).rows.get(ref.name)
        if issued is not None and issued.certificate:
            yield certificate_key_name(ref.name), issued.certificate, issued.sealed_key
    row = store.config_entries.rows.get((ref.kind, ref.name))
    if row is not None and ref.kind == INLINE_CERTIFICATE.name:
        entry = store.config_entries.readable(row)
        sealed = str(entry.get(KEY_FIELD, "")).removeprefix(SEALED)
        yield certificate_secret_name(ref.name), str(entry[CERTIFICATE_FIELD]), base64.b64decode(sealed)
