"""The checks that a new proxy process makes in a hot restart, before it takes over from the old one.

The agent sends the new process nothing until its configuration is complete. This module checks the files that the
configuration refers to. The old process can keep using what it loaded earlier, but the new one must load them again.
"""

import ssl
from collections.abc import Iterator

from raftstate.model.proxy.sidecar import SidecarUpdate

CONFIGURATION_TIMEOUT_S = 20.0
"""How long the new process waits for its configuration after it has taken over the stream from the agent.

The old process gets no updates during that time.
"""


def unusable_files(update: SidecarUpdate) -> Iterator[str]:
    """Yield an error for each certificate, key or CA file in an update that cannot be loaded."""
    for upstream in update.upstreams or ():
        if upstream.listener is not None and (tls := upstream.listener.tls) is not None:
            where = f"listener {upstream.name}"
            for certificate in tls.certificates:
                if certificate.from_files:
                    yield from _load(where, certificate.certificate, certificate.private_key)
            if tls.client_validation is not None and tls.client_validation.ca_file:
                yield from _load(where, tls.client_validation.ca_file)
    for service in update.external or ():
        if service.tls is not None and service.tls.cert_file:
            yield from _load(f"service {service.name}", service.tls.cert_file, service.tls.key_file)
        if service.tls is not None and service.tls.ca_file:
            yield from _load(f"service {service.name}", service.tls.ca_file)


def _load(where: str, file: str, key_file: str | None = None) -> Iterator[str]:
    """Load a certificate and its key, or CA certificates if ``key_file`` is None. Yield an error if that fails."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        if key_file is None:
            context.load_verify_locations(file)
        else:
            context.load_cert_chain(file, key_file or None, password="")
    except OSError as error:
        yield f"{where} cannot load {' with '.join(filter(None, (file, key_file)))}: {error.strerror or error}"
