"""TLS termination for ingress clients: certificates are selected by SNI, and reloaded when their files change.

Unlike in the mesh (:mod:`proxy.identity.contexts`), TLS 1.2 is also accepted, and clients present a certificate only
if the listener is configured with client CAs.
"""

import logging
import re
import ssl
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.x509.oid import NameOID
from msgspec.structs import replace

from proxy.errors import ProxyError
from proxy.identity.certificate_files import file_stamp, no_password
from proxy.identity.challenge_tls import ClientHello
from proxy.identity.ticket_keys import share_tickets
from proxy.net.memory_file import memory_file
from proxy.net.tls_client import trust_pem
from raftstate.model.proxy.observations import CertificateFile
from raftstate.model.proxy.sidecar import ClientValidation, ListenerCertificate, ListenerTls
from raftstate.model.values import pem
from raftstate.model.values.tls_suites import openssl_names

log = logging.getLogger("lictor.proxy.public")

HTTP_ALPN: Final = ("h2", "http/1.1")
_VERSIONS: Final = {"TLSv1_2": ssl.TLSVersion.TLSv1_2, "TLSv1_3": ssl.TLSVersion.TLSv1_3}
FILE_BYTES_MAX: Final = 1 << 20
EXPIRY_WARNING_S: Final = 7 * 86_400.0
"""How long before a certificate expires to start warning. Capped at a third of the certificate's lifetime."""


class BadIngressCertificate(ProxyError):
    """A certificate cannot be served. The message says which and why, and contains no key material."""


class IngressTlsObject(ssl.SSLObject):
    """A connection's TLS state, including the certificate that was selected by SNI."""

    selected: tuple[IngressCertificates, int] | None = None
    """The listener's certificates and the index of the selected one; None if the client sent no SNI."""
    server_name = ""
    """The SNI in lower case; empty if the client sent none."""
    hello: ClientHello | None = None
    """Set while ACME challenges are pending."""

    def serves_host(self, host: str) -> bool:
        """Whether this connection's certificate is also the one for ``host``, a ``Host`` value with optional port."""
        if self.selected is None:
            return True
        certificates, index = self.selected
        return certificates.index_for(host_name(host)) == index

    def client_cert_headers(self) -> list[tuple[bytes, bytes]]:
        """Return the headers that describe the client's certificate to the app; none if it presented none."""
        der = self.getpeercert(binary_form=True)
        if der is None:
            return []
        try:
            certificate = x509.load_der_x509_certificate(der)
            details = {"subject": certificate.subject.rfc4514_string(), "san": ",".join(_general_names(certificate))}
        except ValueError as error:
            log.warning("cannot parse a client certificate, so its details are not forwarded to the app: %s", error)
            return []
        return [
            (b"x-client-cert-" + name.encode(), _escaped(text).encode()) for name, text in details.items() if text
        ]


def _general_names(certificate: x509.Certificate) -> list[str]:
    """Return a certificate's subject alternative names, each with its type as OpenSSL prints it."""
    try:
        san = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    names = [f"DNS:{name}" for name in san.get_values_for_type(x509.DNSName)]
    names += [f"URI:{name}" for name in san.get_values_for_type(x509.UniformResourceIdentifier)]
    names += [f"email:{name}" for name in san.get_values_for_type(x509.RFC822Name)]
    return [name.replace(",", "\\,") for name in names]


def _escaped(text: str) -> str:
    """Escape text for use in a header (RFC 4514, section 2.4)."""
    return re.sub(r"[\x00-\x1f\x7f]", lambda found: f"\\{ord(found[0]):02X}", text)


def select_challenge(connection: Any, name: str) -> bool:
    """If the client is a CA validating a challenge for this host, select its certificate and return True."""
    context = connection.hello.context_of(host_name(name)) if connection.hello is not None else None
    if context is not None:
        connection.context = context
    return context is not None


def challenge_context() -> ssl.SSLContext:
    """Return a context for a listener that has no certificate yet. It serves only ACME challenges."""

    def choose(connection: Any, name: str | None, _: ssl.SSLContext) -> int | None:
        return None if name and select_challenge(connection, name) else ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sslobject_class = IngressTlsObject
    context.sni_callback = choose
    return context


def host_name(host: str) -> str:
    """Return the lowercase hostname of a ``Host`` header."""
    if host.startswith("["):
        return host[1:].partition("]")[0].lower()
    return host.partition(":")[0].rstrip(".").lower()


class _LoadedCertificate:
    """A loaded certificate."""

    __slots__ = ("_pem", "auto_renewed", "context", "key_type", "lifetime_s", "names", "not_after_s", "warn_at_s")

    def __init__(
        self,
        chain: bytes,
        key: bytes,
        tls: ListenerTls,
        alpn: Sequence[str],
        ticket_keys: bytes,
        *,
        auto_renewed: bool,
    ) -> None:
        """``auto_renewed``: the agent renews it. Raises ValueError and ssl.SSLError."""
        self.auto_renewed = auto_renewed
        certificate = x509.load_pem_x509_certificates(chain)[0]
        self.names = names_of(certificate)
        self.not_after_s = certificate.not_valid_after_utc.timestamp()
        self.lifetime_s = self.not_after_s - certificate.not_valid_before_utc.timestamp()
        self.warn_at_s = self.not_after_s - (0 if auto_renewed else min(EXPIRY_WARNING_S, self.lifetime_s / 3))
        """When to start warning about its expiry."""
        self.context = _context(tls, alpn)
        share_tickets(self.context, ticket_keys)
        self._pem = key.rstrip() + b"\n" + chain
        self.add_to(self.context)
        self.key_type = certificate.public_key_algorithm_oid

    def add_to(self, context: ssl.SSLContext) -> None:
        """Load the certificate into a context, which holds one for each type of key. Raises ssl.SSLError."""
        with memory_file(self._pem) as path:
            context.load_cert_chain(path, password=no_password)


def names_of(certificate: x509.Certificate) -> frozenset[str]:
    """Return the host names and addresses that a certificate is for, in lower case."""
    try:
        san = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        subject = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        return frozenset(str(item.value).lower() for item in subject)
    names = [name.lower() for name in san.get_values_for_type(x509.DNSName)]
    return frozenset((*names, *map(str, san.get_values_for_type(x509.IPAddress))))


def _context(tls: ListenerTls, alpn: Sequence[str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sslobject_class = IngressTlsObject
    context.minimum_version = _VERSIONS.get(tls.min_version, ssl.TLSVersion.TLSv1_2)
    context.maximum_version = _VERSIONS.get(tls.max_version, ssl.TLSVersion.TLSv1_3)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION | ssl.OP_CIPHER_SERVER_PREFERENCE
    context.num_tickets = 1  # each resumed connection gets a new ticket
    if tls.cipher_suites:
        context.set_ciphers(":".join(openssl_names(tls.cipher_suites)))
    if alpn:
        context.set_alpn_protocols(list(alpn))
    if tls.client_validation is not None:
        _request_client_certificates(context, tls.client_validation)
    return context


def _request_client_certificates(context: ssl.SSLContext, validation: ClientValidation) -> None:
    """Configure a context to request client certificates. Raises BadIngressCertificate."""
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA is trusted without its root
    context.verify_mode = ssl.CERT_OPTIONAL if validation.allow_missing else ssl.CERT_REQUIRED
    try:
        trust_pem(context, validation.ca_cert or _read_file(validation.ca_file))
    except (OSError, ValueError) as error:  # includes ssl.SSLError
        reason = f"{validation.ca_file or 'CACert'} has no certificate in PEM format"
        if isinstance(error, OSError) and not isinstance(error, ssl.SSLError):
            reason = f"{validation.ca_file} cannot be read: {error.strerror}"
        raise BadIngressCertificate(
            f"all clients are rejected because the client CAs cannot be loaded: {reason}"
        ) from None
    # Disable session tickets: a resumed session presents no client certificate, and ticket keys are shared.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0


class IngressCertificates:
    """The certificates of one listener. A connection keeps using the set that was current when it began."""

    def __init__(
        self,
        tls: ListenerTls,
        alpn: Sequence[str],
        ticket_keys: bytes = b"",
        previous: IngressCertificates | None = None,
    ) -> None:
        """Load the certificates, skipping unusable ones with a warning.

        For ``ticket_keys``, see :func:`~proxy.identity.ticket_keys.share_tickets`. ``previous`` is the listener's
        previous set, whose unchanged certificates are reused.
        """
        self._tls, self._alpn, self._ticket_keys = tls, tuple(alpn), ticket_keys
        self._loaded_stamps = self._failed_stamps = self._stamps()
        """The files' stamps (inode, size, mtime) when the certificates were loaded, and when a reload last failed."""
        self.errors: list[str] = []
        """Why certificates were skipped."""
        self._file_errors: dict[str, str] = {}
        self._reload_errors: list[str] = []
        """Why the changed files on disk are not being served yet."""
        self._selector: _Selector = _Selector(self) if previous is None else previous._selector
        self._loaded = previous._still_valid(self) if previous is not None else {}
        for item in [certificate for certificate in tls.certificates if certificate not in self._loaded]:
            try:
                self._loaded[item] = _read(item, tls, alpn, ticket_keys)
                self._loaded[item].context.sni_callback = self._selector.choose
            except BadIngressCertificate as error:
                self.errors.append(str(error))
                self._file_errors |= {item.certificate: str(error)} if item.from_files else {}
                log.warning("%s", error)
        self._loaded = {
            certificate: self._loaded[certificate] for certificate in tls.certificates if certificate in self._loaded
        }
        self._served = list(self._loaded.values())
        self._index_by_name = {
            name: at for at, cert in reversed(list(enumerate(self._served))) for name in cert.names
        }
        self._alternatives = _alternatives(self._served)
        self._combined: dict[tuple[_LoadedCertificate, ...], ssl.SSLContext] = {}
        self._selector.certificates = self

    def use_ticket_keys(self, keys: bytes) -> None:
        """Encrypt session tickets with these keys. Earlier tickets are no longer accepted."""
        if keys != self._ticket_keys:
            self._ticket_keys = keys
            for cert in self._served:
                share_tickets(cert.context, keys)

    def _still_valid(self, successor: IngressCertificates) -> dict[ListenerCertificate, _LoadedCertificate]:
        """Return the loaded certificates that ``successor`` can reuse: same settings, and unchanged files."""
        settings = [
            (replace(item._tls, certificates=()), item._alpn, item._ticket_keys) for item in (self, successor)
        ]
        changed_paths = {
            path for path, stamp in successor._loaded_stamps.items() if self._loaded_stamps.get(path) != stamp
        }
        if settings[0] != settings[1] or _ca_file(self._tls) in changed_paths:
            return {}
        return {
            item: cert
            for item, cert in self._loaded.items()
            if not (item.from_files and (item.certificate in changed_paths or item.private_key in changed_paths))
        }

    @property
    def context(self) -> ssl.SSLContext | None:
        """The context for the next handshake; None when there is no certificate."""
        return self._served[0].context if self._served else None

    @property
    def expiries(self) -> list[tuple[str, float]]:
        """One hostname and the Unix expiry time of each certificate, except those that the agent renews."""
        return [(min(cert.names, default=""), cert.not_after_s) for cert in self._served if not cert.auto_renewed]

    @property
    def lifetimes(self) -> list[tuple[str, float]]:
        """Like `expiries`, with the length of each validity period in seconds."""
        return [(min(cert.names, default=""), cert.lifetime_s) for cert in self._served if not cert.auto_renewed]

    def files(self) -> list[CertificateFile]:
        """Return the state of the certificates that are read from files."""
        loaded_files = [
            CertificateFile(item.certificate, tuple(sorted(cert.names)), cert.not_after_s)
            for item, cert in self._loaded.items()
            if item.from_files
        ]
        return loaded_files + [CertificateFile(path, error=error) for path, error in self._file_errors.items()]

    def index_for(self, name: str) -> int:
        """Return the index of the certificate for ``name``: the first exact match, else a wildcard match, else 0."""
        index = self._index_by_name.get(name)
        return index if index is not None else self._index_by_name.get("*." + name.partition(".")[2], 0)

    def choose(self, connection: Any, name: str | None) -> None:
        """Select a connection's certificate by its SNI."""
        if (name and select_challenge(connection, name)) or not self._served:
            return
        index = 0
        connection.server_name = host_name(name or "")
        if name:
            index = self.index_for(connection.server_name)
            connection.selected = self, index
        connection.context = self._context_for(connection.server_name, self._served[index])

    def _context_for(self, name: str, first: _LoadedCertificate) -> ssl.SSLContext:
        """Return a context with a name's certificates of all key types. OpenSSL picks one for the client."""
        if name not in self._index_by_name:
            wildcard = "*." + name.partition(".")[2]
            name = wildcard if wildcard in self._index_by_name else min(first.names, default="")
        others = [item for item in self._alternatives.get(name, ()) if time.time() < item.not_after_s]
        if not others:
            return first.context
        group = (first, *others)
        if group not in self._combined:
            self._combined[group] = self._combine(group)
        return self._combined[group]

    def _combine(self, group: Sequence[_LoadedCertificate]) -> ssl.SSLContext:
        try:
            context = _context(self._tls, self._alpn)
        except BadIngressCertificate:
            return group[0].context  # the CA file has become unusable, and this context has its last good content
        for item in group:
            item.add_to(context)
        return context

    def reload(self) -> IngressCertificates | None:
        """Reload the certificates; return None if their files have not changed or are not usable yet."""
        stamps = self._stamps()
        if stamps == self._loaded_stamps:
            self._reload_errors = []
            return None
        if stamps == self._failed_stamps:
            return None
        reloaded = IngressCertificates(self._tls, self._alpn, self._ticket_keys, self)
        if len(reloaded.errors) > len(self.errors):
            # Only one of the two files may have been written so far, so keep serving the current certificate.
            self._failed_stamps, self._reload_errors = stamps, reloaded.errors
            self._selector.certificates = self
            return None
        return reloaded

    def warnings(self, now: float) -> list[str]:
        """Describe the certificates that cannot be served or that expire soon. ``now`` is Unix time."""
        expiring = [
            f"the certificate for {min(served.names, default='?')} "
            f"{'expires' if now < served.not_after_s else 'expired'} on "
            f"{datetime.fromtimestamp(served.not_after_s, UTC):%Y-%m-%d %H:%M} UTC"
            for served in self._served
            if now >= served.warn_at_s
        ]
        return [*dict.fromkeys(self._reload_errors or self.errors), *expiring]

    def _stamps(self) -> dict[str, object]:
        """Return a stamp for each file, which changes when it is written or replaced."""
        files = [certificate for certificate in self._tls.certificates if certificate.from_files]
        paths = [path for file in files for path in (file.certificate, file.private_key)]
        return {path: file_stamp(path) for path in (*paths, _ca_file(self._tls)) if path}


def _alternatives(certificates: Sequence[_LoadedCertificate]) -> dict[str, list[_LoadedCertificate]]:
    """Return each name's alternatives to its first certificate: one certificate for each other key type."""
    by_name: dict[str, dict[x509.ObjectIdentifier, _LoadedCertificate]] = {}
    for certificate in certificates:
        for name in certificate.names:
            by_name.setdefault(name, {}).setdefault(certificate.key_type, certificate)
    return {name: list(by_key_type.values())[1:] for name, by_key_type in by_name.items() if len(by_key_type) > 1}


class _Selector:
    """The SNI callback shared by a listener's contexts.

    Later certificate sets reuse contexts, so the callback always selects from the newest set.
    """

    def __init__(self, certificates: IngressCertificates) -> None:
        self.certificates = certificates
        """The newest set."""

    def choose(self, connection: Any, name: str | None, _: ssl.SSLContext) -> None:
        self.certificates.choose(connection, name)


def _ca_file(tls: ListenerTls) -> str:
    return tls.client_validation.ca_file if tls.client_validation is not None else ""


def _read(
    source: ListenerCertificate, tls: ListenerTls, alpn: Sequence[str], ticket_keys: bytes
) -> _LoadedCertificate:
    label = f"the certificate {source.certificate}" if source.from_files else "a certificate"
    try:
        chain, key = (_content(source, part) for part in (source.certificate, source.private_key))
        return _LoadedCertificate(chain, key, tls, alpn, ticket_keys, auto_renewed=source.mesh_issued)
    except OSError as error:
        if isinstance(error, ssl.SSLError):
            raise BadIngressCertificate(f"{label} cannot be loaded: {_load_error(error)}") from None
        raise BadIngressCertificate(f"{error.filename} cannot be read: {error.strerror}") from None
    except ValueError as error:
        raise BadIngressCertificate(f"{label} cannot be loaded: {error}") from None


def _load_error(error: ssl.SSLError) -> str:
    if error.reason == "KEY_VALUES_MISMATCH":
        return "the private key belongs to another certificate"
    return f"{error.reason or 'it is not a PEM chain with its key'}"


def _content(source: ListenerCertificate, part: str) -> bytes:
    return pem.normalized(_read_file(part) if source.from_files else part.encode())


def _read_file(path: str) -> bytes:
    with Path(path).open("rb") as file:
        content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise ValueError(f"{path} is too large for a certificate or key: it has more than {FILE_BYTES_MAX} bytes")
    return content
