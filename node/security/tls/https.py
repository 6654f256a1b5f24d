"""TLS for the HTTP API and xDS, with certificates that their clients trust."""

import logging
import os
import ssl
from typing import override

from node.config.settings import ClusterConfig, NodeConfig
from node.errors import PkiError
from node.security.tls.pem_files import KeyPair, read_key_pair, trust_file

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


def https_context(node: NodeConfig) -> ssl.SSLContext:
    """Return the API's TLS context. Raises PkiError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = _VERSIONS[node.https_tls_min_version]
    if has_https_certificate(node):
        https_key_pair(node).load_into(context)
    if node.https_client_ca_file:
        _require_client_certificate(context, node.https_client_ca_file, f"https_client_ca_file of {node.name}")
    return context


def grpc_context(node: NodeConfig) -> ssl.SSLContext:
    """Return the TLS context for xDS. Raises PkiError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = _VERSIONS[node.grpc_tls_min_version]
    context.set_alpn_protocols(["h2"])
    if has_certificate(node):
        grpc_key_pair(node).load_into(context)
    if node.grpc_tls_client_ca_file:
        _require_client_certificate(context, node.grpc_tls_client_ca_file, f"grpc_tls_client_ca_file of {node.name}")
    return context


def _require_client_certificate(context: ssl.SSLContext, ca_file: str, setting: str) -> None:
    try:
        trust_file(context, ca_file)
    except PkiError as error:
        raise PkiError(f"{setting}: {error}") from None
    context.verify_mode = ssl.CERT_REQUIRED
    context.sslobject_class = AlertingTls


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
