"""TLS for the HTTP API and xDS, with certificates that their clients trust."""

import logging
import os
import ssl
from dataclasses import dataclass
from typing import override

from node.config.settings import ClusterConfig, NodeConfig
from node.errors import PkiError
from node.security.tls.pem_files import KeyPair, read_key_pair, read_usable_cas, trust_cas

log = logging.getLogger("lictor.certificates")
_VERSIONS = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}


class AlertingTls(ssl.SSLObject):
    """The server side of a TLS connection that sends an alert if the client certificate is missing or rejected.

    When a handshake fails, asyncio closes the connection without sending OpenSSL's alert. So this class pretends that
    the handshake is waiting for the client. Then asyncio sends the alert, and the client closes the connection. If
    the client sends more data instead, the original error is raised.
    """

    _failure: ssl.SSLError | None = None

    @override
    def do_handshake(self) -> None:
        """Continue the handshake. Raises SSLError."""
        if self._failure is not None:
            try:
                raise self._failure
            finally:
                self._failure = None  # break the reference cycle through its traceback
        try:
            super().do_handshake()
        except ssl.SSLError as error:
            if error.reason not in ("PEER_DID_NOT_RETURN_A_CERTIFICATE", "CERTIFICATE_VERIFY_FAILED"):
                raise
            self._failure = error.with_traceback(None)
            raise ssl.SSLWantReadError from None


def has_certificate(node: NodeConfig) -> bool:
    """False until a node has received its first certificate from the mesh CA. Handshakes fail until then."""
    return not node.requests_api_certificate or _has_saved_pair(node)


def has_https_certificate(node: NodeConfig) -> bool:
    """Like `has_certificate`, but also False until a node has received its first certificate from the node CA."""
    return _has_saved_pair(node) if node.renews_https_certificate else has_certificate(node)


def _has_saved_pair(node: NodeConfig) -> bool:
    """A damaged certificate counts as missing, because the node requests a new one at every start."""
    if not os.path.exists(node.https_files[0]):
        return False
    try:
        read_key_pair(*node.https_files)
    except PkiError as error:
        log.warning("the saved HTTPS certificate will be replaced, so you can ignore this: %s", error)
        return False
    return True


@dataclass(frozen=True)
class TlsSettings:
    """What a listener's context is made of, with the contents of its files."""

    min_version: str
    pair: KeyPair | None
    client_cas: bytes
    """Empty if clients need no certificate."""
    protocols: tuple[str, ...] = ()

    def context(self) -> ssl.SSLContext:
        """Return a new context. Raises SSLError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = _VERSIONS[self.min_version]
        if self.protocols:
            context.set_alpn_protocols(self.protocols)
        if self.pair is not None:
            self.pair.load_into(context)
        if self.client_cas:
            trust_cas(context, self.client_cas)
            context.verify_mode = ssl.CERT_REQUIRED
            context.sslobject_class = AlertingTls
        return context


def https_settings(node: NodeConfig) -> TlsSettings:
    """Read the API's TLS files. Raises PkiError."""
    pair = https_key_pair(node) if has_https_certificate(node) else None
    cas = _client_cas(node.https_client_ca_file, f"https_client_ca_file of {node.name}")
    return TlsSettings(node.https_tls_min_version, pair, cas)


def grpc_settings(node: NodeConfig) -> TlsSettings:
    """Read the TLS files for xDS. Raises PkiError."""
    pair = grpc_key_pair(node) if has_certificate(node) else None
    cas = _client_cas(node.grpc_tls_client_ca_file, f"grpc_tls_client_ca_file of {node.name}")
    return TlsSettings(node.grpc_tls_min_version, pair, cas, ("h2",))


def _client_cas(ca_file: str, setting: str) -> bytes:
    try:
        return read_usable_cas(ca_file) if ca_file else b""
    except PkiError as error:
        raise PkiError(f"{setting}: {error}") from None


def check_https_files(config: ClusterConfig) -> None:
    """Validate the nodes' HTTPS and xDS certificate files, if they are readable on this host. Raises PkiError."""
    for node in config.nodes.values():
        for port, files, read in (
            (node.https_port, (node.https_cert_file, node.https_key_file), https_key_pair),
            (node.grpc_tls_port, (node.grpc_tls_cert_file, node.grpc_tls_key_file), grpc_key_pair),
        ):
            if port and all(os.access(file, os.R_OK) for file in files) and has_certificate(node):
                read(node)


def https_key_pair(node: NodeConfig) -> KeyPair:
    """Read the API's certificate and key. Raises PkiError."""
    try:
        return read_key_pair(*node.https_files)
    except PkiError as error:
        raise PkiError(f"HTTPS of {node.name}: {error}") from None


def grpc_key_pair(node: NodeConfig) -> KeyPair:
    """Read the xDS server's certificate and key. Raises PkiError."""
    try:
        return read_key_pair(node.grpc_tls_cert_file, node.grpc_tls_key_file)
    except PkiError as error:
        raise PkiError(f"xDS of {node.name}: {error}") from None
