"""TLS to services outside of the mesh: whom a gateway trusts there, and in words what is wrong with a handshake."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from proxy.identity.certificate_files import file_stamp, no_password
from proxy.net.hello import bytes_wanted
from proxy.net.tls_client import tls_client_context, untrusting_context
from raftstate.model.outside import OutsideTls
from raftstate.model.plan import HTTP_PROTOCOLS

_EXPIRED, _NOT_YET = 10, 9
_NO_AUTHORITY = (2, 18, 19, 20, 21)
_OTHER_NAME = (62, 64)
"""OpenSSL's codes of failed verifications (``X509_V_ERR_…``)."""


class NoTls(OSError):
    """The gateway cannot speak TLS as its entry says."""


def application_protocols(protocol: str) -> tuple[str, ...]:
    """Return what is offered to a service that speaks this protocol."""
    if protocol not in HTTP_PROTOCOLS:
        return ()
    return ("http/1.1",) if protocol == "http" else ("h2",)


def files_of(tls: OutsideTls) -> tuple[str, ...]:
    """Return the paths that an entry names."""
    return tuple(path for path in (tls.ca_file, tls.cert_file, tls.key_file) if path)


def stamps_of(tls: OutsideTls) -> tuple[object, ...]:
    """Return what differs after one of the files was written or replaced."""
    return tuple(map(file_stamp, files_of(tls)))


def context_for(tls: OutsideTls, protocols: tuple[str, ...]) -> ssl.SSLContext:
    """Return the context of connections. It takes a while: it may read all authorities of the system. Raises
    :class:`NoTls`."""
    context = untrusting_context() if tls.ca_file else tls_client_context()
    if tls.ca_file:
        try:
            context.load_verify_locations(cafile=tls.ca_file)
        except ssl.SSLError:
            raise NoTls(f"CAFile {tls.ca_file} has no certificate in the form PEM") from None
        except OSError as error:
            raise NoTls(f"CAFile {tls.ca_file} can't be read on the gateway's host: {error.strerror}") from None
    if tls.cert_file:
        _show(context, tls)
    if protocols:
        context.set_alpn_protocols(list(protocols))
    return context


def _show(context: ssl.SSLContext, tls: OutsideTls) -> None:
    for field, path in (("CertFile", tls.cert_file), ("KeyFile", tls.key_file)):
        try:
            with open(path, "rb"):
                pass
        except OSError as error:
            raise NoTls(f"{field} {path} can't be read on the gateway's host: {error.strerror}") from None
    try:
        context.load_cert_chain(tls.cert_file, tls.key_file, password=no_password)
    except (OSError, ValueError) as error:
        why = getattr(error, "reason", None) or str(error)
        raise NoTls(f"CertFile {tls.cert_file} can't be shown with KeyFile {tls.key_file}: {why}") from None


def trouble_with(error: BaseException, name: str, tls: OutsideTls) -> str:
    """Return what is wrong with a handshake, and what to do. ``name``: that the certificate must have."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _refused(error, name, tls)
    if isinstance(error, ssl.SSLError):
        reason = str(error.reason or error).upper()
        if "CERTIFICATE_REQUIRED" in reason or "BAD_CERTIFICATE" in reason or "HANDSHAKE_FAILURE" in reason:
            shown = f"it does not take {tls.cert_file}" if tls.cert_file else "name one by CertFile and KeyFile"
            return f"it wants a client certificate: {shown} ({error.reason or error})"
        if "WRONG_VERSION" in reason or "HTTP_REQUEST" in reason or "RECORD" in reason:
            return f"it does not speak TLS at this port ({error.reason or error})"
        if "UNRECOGNIZED_NAME" in reason:
            return f"it knows no host {name}: name one that it knows as SNI"
        return f"TLS failed: {error.reason or error}"
    return str(getattr(error, "strerror", "") or error) or type(error).__name__


def _refused(error: ssl.SSLCertVerificationError, name: str, tls: OutsideTls) -> str:
    code = error.verify_code
    if code == _EXPIRED:
        return "its certificate has expired: it must be renewed there"
    if code == _NOT_YET:
        return "its certificate is not valid yet: compare the clocks"
    if code in _OTHER_NAME:
        return f"its certificate is not for {name}: name one of its names as SNI"
    if code in _NO_AUTHORITY:
        whom = f"CAFile {tls.ca_file} has" if tls.ca_file else "the gateway's host knows"
        return f"{whom} no authority that signed its certificate: name the file of that authority as CAFile"
    return f"its certificate is not acceptable: {error.verify_message}"


def described(certificate: Mapping[str, Any]) -> tuple[tuple[str, ...], float]:
    """Return the names in a verified certificate, as Python's ``ssl`` gives it, and when it expires."""
    names = tuple(str(value) for _, value in certificate.get("subjectAltName", ()))
    return names, float(ssl.cert_time_to_seconds(str(certificate["notAfter"])))


def names_shown(der: bytes) -> str:
    """Return the names in a certificate that was not verified, and its end, in words."""
    from cryptography import x509

    from proxy.identity.ingress_tls import names_of

    certificate = x509.load_der_x509_certificate(der)
    until = datetime.fromtimestamp(certificate.not_valid_after_utc.timestamp(), UTC)
    return f"it is for {', '.join(sorted(names_of(certificate))[:5]) or 'no name'}, until {until:%Y-%m-%d %H:%M} UTC"


def name_asked_for(hello: bytes) -> str | None:
    """Return the host that a client names in the first bytes of its TLS handshake, in lower case; empty if it names
    none or speaks another protocol, None if more bytes are needed."""
    wanted = bytes_wanted(hello)
    if len(hello) < wanted:
        return None  # a caller that sends single bytes costs no more than others
    if wanted == 1:
        return ""
    found = [""]

    def note(_: ssl.SSLObject, name: str | None, __: ssl.SSLContext) -> int:
        found[0] = (name or "").lower().rstrip(".")
        return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sni_callback = note
    incoming = ssl.MemoryBIO()
    incoming.write(hello)
    try:
        context.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True).do_handshake()
    except ssl.SSLWantReadError:
        return None
    except ssl.SSLError:
        pass  # nobody shakes hands here
    return found[0]


def peeking_context() -> ssl.SSLContext:
    """Return a context that takes any certificate, to look at one that was refused. Nothing is sent by it."""
    context = untrusting_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
