"""The HTTPS certificate of a node that has no ``https_cert_file``. The node CA signs it."""

import asyncio
import datetime
import logging
from pathlib import Path

from node.backend.interface import Backend
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import SignAgentHttps, SignHttps
from node.config.settings import ClusterConfig, NodeConfig
from node.errors import NodeError, PkiError
from node.host.files import write_private
from node.host.paths import exists
from node.security.tls.api_tls import ApiTls
from node.security.tls.certificates import create_csr
from node.security.tls.contexts import TlsFiles
from node.security.tls.expiry import parse, read_certificates, require_better, summary_of
from node.security.tls.https_names import server_names
from node.security.tls.pem_files import KeyPair
from node.security.tls.renewal import RENEWAL_FRACTION
from proxy.net.jobs import rounds
from raftstate.backoff import Backoff
from raftstate.clock import utc_now

log = logging.getLogger("lictor.certificates")

CHECK_INTERVAL_S = 30.0
RETRY_MIN_S = 0.25


async def renew_certificate(config: ClusterConfig, node: NodeConfig, backend: Backend, tls: ApiTls) -> None:
    """Get a certificate now, since the node's names may have changed, and again whenever one is due."""
    file = Path(node.https_files[0])
    ca_file = TlsFiles(config.tls_dir).ca
    backoff = Backoff(RETRY_MIN_S, CHECK_INTERVAL_S)
    for _ in rounds():
        try:
            pair = await _request(config, node, backend)
            await asyncio.to_thread(require_plausible, pair.certificate.decode(), file, ca_file, utc_now())
            tls.present(pair)
            await asyncio.to_thread(write_private, file, pair.key + pair.certificate)
        except (NodeError, OSError) as error:
            log.warning("cannot renew the HTTPS certificate yet: %s", error)
            await asyncio.sleep(backoff.next_s())
            continue
        backoff.reset()
        await asyncio.sleep(CHECK_INTERVAL_S)
        while not await asyncio.to_thread(is_due, file, ca_file, utc_now()):  # noqa: ASYNC110 - the clock may jump
            await asyncio.sleep(CHECK_INTERVAL_S)


def require_plausible(new_pem: str, file: Path, ca_file: Path, now: datetime.datetime) -> None:
    """Raise PkiError if the current certificate should stay, because a clock is wrong."""
    if exists(file) and now < summary_of(ca_file).not_before:
        raise PkiError("by this host's clock, the node CA is not valid yet; keeping the current certificate")
    require_better(new_pem, file, now)


def is_due(file: Path, ca_file: Path, now: datetime.datetime) -> bool:
    """Whether a certificate is past two thirds of its lifetime, or its CA is no longer trusted.

    It is kept during a rotation of the node CA, so that API clients have time to get the new CA. They reject a CA
    that has expired.
    """
    try:
        summary = summary_of(file)
        signer, *others = map(parse, read_certificates(ca_file))
        is_trusted = signer.has_issued(summary) or any(ca.has_issued(summary) and now < ca.not_after for ca in others)
    except PkiError:
        return True
    renew_at = summary.not_before + (summary.not_after - summary.not_before) * RENEWAL_FRACTION
    return not is_trusted or not summary.not_before <= now < renew_at


async def _request(config: ClusterConfig, node: NodeConfig, backend: Backend) -> KeyPair:
    key, csr = await asyncio.to_thread(create_csr, node.name)
    addresses = tuple(filter(None, (node.advertise_address, node.advertise_address_wan, node.https_address)))
    if node.is_server:
        names = (*server_names(config, node.name, addresses), *node.https_names)
        signed = await call_operator(backend, SignHttps(csr, names))
    else:
        signed = await call_operator(backend, SignAgentHttps(csr, node.name, addresses))
    return KeyPair(signed["Certificate"].encode(), key)
