"""Reads the certificates that ``enable_agent_tls_for_checks`` gives to an agent's own health checks."""

import logging
import ssl
from urllib.parse import urlsplit

from cryptography import x509

from node.errors import PkiError
from node.security.tls.certificates import CA_NAME_PREFIX
from node.security.tls.pem_files import KeyPair, read_cas, read_key_pair
from proxy.net.tls_client import trust_pem

log = logging.getLogger("lictor.agent.checks")

SETTING = "enable_agent_tls_for_checks"


def read_check_cas(path: str, previous: bytes) -> bytes:
    """Return the CAs in a file or directory. If it is unusable, log a warning and return ``previous``."""
    if not path:
        return b""
    try:
        cas = read_cas(path)
        trust_pem(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), cas)
    except PkiError as error:
        log.warning("%s: %s", SETTING, error)
        return previous
    except ValueError as error:
        log.warning("%s: %s %s", SETTING, path, error)
        return previous
    return cas


def read_check_key_pair(cert_file: str, key_file: str, previous: KeyPair | None) -> KeyPair | None:
    """Return the client certificate. If its files are unusable, log a warning and return ``previous``.

    A certificate that Lictor issued is never returned. Anyone who may register a check could otherwise send requests
    with the identity of this node, or of a service.
    """
    if not cert_file:
        return None
    try:
        pair = read_key_pair(cert_file, key_file)
        is_ours = _is_issued_by_lictor(x509.load_pem_x509_certificate(pair.certificate))
    except PkiError as error:
        log.warning("%s: %s", SETTING, error)
        return previous
    except ValueError as error:
        log.warning("%s: %s cannot be parsed: %s", SETTING, cert_file, error)
        return previous
    if is_ours:
        log.warning("%s: checks do not present %s, because Lictor issued it: use another CA's", SETTING, cert_file)
        return None
    return pair


def _is_issued_by_lictor(certificate: x509.Certificate) -> bool:
    """Lictor's CAs may have any name if they were imported, so the names of nodes and services count as well."""
    issuers = certificate.issuer.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    if any(str(issuer.value).startswith((CA_NAME_PREFIX, "Lictor CA ")) for issuer in issuers):
        return True
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return False
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return any(map(_is_node_name, names.get_values_for_type(x509.DNSName))) or any(map(_is_mesh_identity, uris))


def _is_node_name(name: str) -> bool:
    return name.startswith(("server.", "client.")) and name.endswith(".lictor")


def _is_mesh_identity(uri: str) -> bool:
    """Whether a URI is the SPIFFE ID of a service, an agent or a gateway. All of those name a datacenter."""
    parts = urlsplit(uri)
    return parts.scheme == "spiffe" and "/dc/" in parts.path
