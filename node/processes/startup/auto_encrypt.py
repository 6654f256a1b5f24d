"""The certificate with which an ``auto_encrypt`` client agent serves HTTPS and xDS.

As in Consul, the mesh CA signs it. The key and the chain share one file, so that they are replaced together.
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from node.agent.proxy_config.leaf import RENEWAL_FRACTION, RETRY_MAX_S, RETRY_MIN_S, LeafManager, with_external_chain
from node.backend.interface import Backend
from node.config.settings import NodeConfig
from node.errors import NodeError, Refused
from node.host.files import write_private
from node.host.x509 import key_pem
from node.security.ca.policy import LOCAL_NAMES
from node.security.ca.signing import new_key
from node.security.tls.api_tls import ApiTls
from node.security.tls.expiry import require_better
from node.security.tls.pem_files import KeyPair
from proxy.net.jobs import rounds
from raftstate.backoff import Backoff
from raftstate.clock import utc_now

log = logging.getLogger("lictor.node")

CLOCK_CHECK_S = 60.0
"""How often the wall clock is read while waiting, since it may jump."""


async def renew_certificate(
    node: NodeConfig, backend: Backend, leaves: LeafManager, listeners: Sequence[ApiTls]
) -> None:
    """Get a certificate now, before it expires and when the root changes, and have the listeners present it."""

    def active_root() -> str:
        current = leaves.roots()
        roots = current.roots if current else ()
        return next((root.root_cert + root.external_chain for root in roots if root.active), "")

    def root_changed() -> bool:
        return active_root() != root

    backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
    for _ in rounds():
        root = active_root()
        try:
            pair = await _request(backend, leaves, (*LOCAL_NAMES, *node.auto_encrypt_names))
            await asyncio.to_thread(require_better, pair.certificate.decode(), Path(node.https_cert_file), utc_now())
            for listener in listeners:
                listener.present(pair)
            await asyncio.to_thread(write_private, Path(node.https_cert_file), pair.key + pair.certificate)
        except (NodeError, OSError) as error:
            level = logging.ERROR if isinstance(error, Refused) else logging.WARNING
            log.log(level, "auto_encrypt: cannot renew the certificate for HTTPS and xDS: %s", error)
            await asyncio.sleep(backoff.next_s())
            continue
        backoff.reset()
        lifetime_s = x509.load_pem_x509_certificate(pair.certificate).not_valid_after_utc.timestamp() - time.time()
        renew_at = time.time() + max(lifetime_s * RENEWAL_FRACTION, RETRY_MAX_S)
        while (remaining_s := renew_at - time.time()) > 0 and not root_changed():
            await leaves.root_changes.until(root_changed, min(remaining_s, CLOCK_CHECK_S))


async def _request(backend: Backend, leaves: LeafManager, names: tuple[str, ...]) -> KeyPair:
    key = new_key()
    csr = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    chain = await backend.sign_leaf(csr.public_bytes(Encoding.PEM).decode(), service="", api_names=names)
    chain = with_external_chain(chain, leaves.external_chain_of(chain))
    return KeyPair(chain.encode(), key_pem(key))
