"""TLS for external services: client contexts, and explanations of failed handshakes."""

import ssl
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

lazy from cryptography import x509

from proxy.identity.certificate_files import file_stamp, no_password
from proxy.net.tls_client import context_without_cas, tls_client_context
from raftstate.model.proxy.external import ExternalTls
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
lazy from proxy.identity.ingress_tls import names_of

_EXPIRED, _NOT_YET_VALID = 10, 9
_UNKNOWN_CA = (2, 18, 19, 20, 21)
_NAME_MISMATCH = (62, 64)
"""OpenSSL's codes of failed verifications (``X509_V_ERR_…``)."""


class TlsConfigError(OSError):
    """The TLS files in the gateway's entry cannot be used."""


def alpn_protocols(protocol: str) -> tuple[str, ...]:
    """Return the ALPN protocols to offer to a service with this protocol."""
    if protocol not in HTTP_PROTOCOLS:
        return ()
    return ("http/1.1",) if protocol == "http" else ("h2",)


def file_stamps(tls: ExternalTls) -> tuple[object, ...]:
    """Return a value that changes when one of the files is written or replaced."""
    return tuple(file_stamp(path) for path in (tls.ca_file, tls.cert_file, tls.key_file) if path)


def client_context(tls: ExternalTls, protocols: tuple[str, ...]) -> ssl.SSLContext:
    """Return a client context with these settings. Raises :class:`TlsConfigError`.

    It blocks while it reads the certificate files, which may include the system's whole trust store.
    """
    context = context_without_cas() if tls.ca_file else tls_client_context()
    if tls.ca_file:
        try:
            context.load_verify_locations(cafile=tls.ca_file)
        except ssl.SSLError:
            raise TlsConfigError(f"CAFile {tls.ca_file} contains no PEM certificate") from None
        except OSError as error:
            raise TlsConfigError(
                f"CAFile {tls.ca_file} cannot be read on the gateway's host: {error.strerror}"
            ) from None
    if tls.cert_file:
        _load_client_certificate(context, tls)
    if protocols:
        context.set_alpn_protocols(list(protocols))
    return context


def _load_client_certificate(context: ssl.SSLContext, tls: ExternalTls) -> None:
    for field, path in (("CertFile", tls.cert_file), ("KeyFile", tls.key_file)):
        try:
            with open(path, "rb"):
                pass
        except OSError as error:
            raise TlsConfigError(f"{field} {path} cannot be read on the gateway's host: {error.strerror}") from None
    try:
        context.load_cert_chain(tls.cert_file, tls.key_file, password=no_password)
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or str(error)
        raise TlsConfigError(f"cannot load CertFile {tls.cert_file} with KeyFile {tls.key_file}: {reason}") from None


def explain_failure(error: OSError, name: str, tls: ExternalTls | None) -> str:
    """Return why a connection failed, and what to do. ``name`` is the name that the certificate must match."""
    if tls is None or not isinstance(error, ssl.SSLError):
        return error.strerror or str(error) or "timed out"
    if isinstance(error, ssl.SSLCertVerificationError):
        return _explain_verification(error, name, tls)
    reason = str(getattr(error, "reason", None) or error)
    code = reason.upper()
    advice = f"it rejects {tls.cert_file}" if tls.cert_file else "set CertFile and KeyFile"
    if "CERTIFICATE_REQUIRED" in code or "BAD_CERTIFICATE" in code:
        return f"it requires a client certificate: {advice} ({reason})"
    if "HANDSHAKE_FAILURE" in code:  # TLS 1.2 uses the same alert for both causes
        return f"it shares no cipher or TLS version with the gateway, or requires a client certificate ({reason})"
    if "WRONG_VERSION" in code or "HTTP_REQUEST" in code or "RECORD" in code:
        return f"it does not speak TLS at this port ({reason})"
    if "UNRECOGNIZED_NAME" in code:
        return f"it does not serve {name}: set SNI to a name that it serves"
    return f"TLS failed: {reason}"


def _explain_verification(error: ssl.SSLCertVerificationError, name: str, tls: ExternalTls) -> str:
    code = error.verify_code
    if code == _EXPIRED:
        return "its certificate has expired: it must be renewed on that server"
    if code == _NOT_YET_VALID:
        return "its certificate is not valid yet: compare the clocks"
    if code in _NAME_MISMATCH:
        return f"its certificate is not for {name}: set SNI to one of its names"
    if code in _UNKNOWN_CA:
        store = f"CAFile {tls.ca_file}" if tls.ca_file else "the trust store of the gateway's host"
        return f"the CA that signed its certificate is not in {store}: set CAFile to that CA's certificate"
    return f"its certificate is not acceptable: {error.verify_message}"


def names_and_expiry(certificate: Mapping[str, Any]) -> tuple[tuple[str, ...], float]:
    """Return the names and expiry time of a verified certificate, given the result of ``getpeercert()``."""
    names = tuple(str(value) for _, value in certificate.get("subjectAltName", ()))
    return names, float(ssl.cert_time_to_seconds(str(certificate["notAfter"])))


def describe_certificate(der: bytes) -> str:
    """Return the names and expiry of an unverified certificate, as text."""
    certificate = x509.load_der_x509_certificate(der)
    until = datetime.fromtimestamp(certificate.not_valid_after_utc.timestamp(), UTC)
    return f"it is for {', '.join(sorted(names_of(certificate))[:5]) or 'no name'}, until {until:%Y-%m-%d %H:%M} UTC"


def unverified_context() -> ssl.SSLContext:
    """Return a context that accepts any certificate, only to inspect one that was rejected."""
    context = context_without_cas()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
