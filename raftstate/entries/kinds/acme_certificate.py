"""``acme-certificate``: a gateway certificate that the servers order and renew automatically."""

import re
from collections.abc import Collection
from typing import override

import msgspec

from raftstate.entries.http_validation import HOSTNAME
from raftstate.entries.kinds.acme_dns import DnsSettings
from raftstate.entries.kinds.api_gateway import Listener
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Problems, StatusEntry
from raftstate.model.values.address import is_ip
from raftstate.model.wire import Wire

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
CHALLENGES = HTTP_01, TLS_ALPN_01, DNS_01 = "http-01", "tls-alpn-01", "dns-01"
HTTP_PORT, HTTPS_PORT = 80, 443
"""The ports on which CAs validate these challenges (RFC 8555, section 8.3; RFC 8737, section 3)."""
KEY_TYPES = ("ec256", "ec384", "rsa2048", "rsa4096")
HOSTS_MAX = 100
"""Let's Encrypt's limit for one certificate."""
EXTERNAL, EXTERNAL_KEY = "ExternalAccount", "HMACKey"
ACCOUNT_KEY = f"{EXTERNAL}.{EXTERNAL_KEY}"
_BASE64URL = re.compile(r"[A-Za-z0-9_-]+=*")


class ExternalAccount(Wire, frozen=True):
    """External account binding (RFC 8555, section 7.3.4)."""

    key_id: str = ""
    hmac_key: str = msgspec.field(default="", name=EXTERNAL_KEY)
    """In base64url, as the CA provides it. Stored encrypted."""


class AcmeEntry(StatusEntry, frozen=True):
    """``acme-certificate``"""

    hosts: tuple[str, ...] = ()
    email: str = ""
    terms_agreed: bool = False
    directory: str = ""
    directory_ca_cert: str = ""
    key_type: str = ""
    challenge: str = ""
    external_account: ExternalAccount | None = None
    dns: DnsSettings | None = None

    @property
    def uses_dns(self) -> bool:
        """Whether the hosts are validated by DNS-01."""
        return self.dns is not None or self.challenge == DNS_01

    @property
    def url(self) -> str:
        """The URL of the ACME directory."""
        return self.directory or LETS_ENCRYPT

    @property
    def names(self) -> tuple[str, ...]:
        """The distinct hosts, in lower case."""
        return tuple(dict.fromkeys(host.lower() for host in self.hosts))

    @override
    def input_problems(self) -> Problems:
        if not self.hosts:
            yield "Hosts", "must not be empty: list the hostnames that the certificate is for"
        if len(self.names) > HOSTS_MAX:
            yield "Hosts", f"has {len(self.names)} hosts; the maximum is {HOSTS_MAX}: put the rest in another entry"
        for number, host in enumerate(self.hosts):
            name = host.removeprefix("*.")
            if name != host and not self.uses_dns:
                yield (
                    f"Hosts[{number}]",
                    f'{host!r} is a wildcard: set DNS or Challenge = "dns-01", or list each host',
                )
            elif name.endswith("."):
                yield f"Hosts[{number}]", f"{host!r} is not valid in a certificate: remove the trailing dot"
            elif is_ip(name) or "." not in name or "*" in name or not HOSTNAME.fullmatch(name):
                yield f"Hosts[{number}]", f"{host!r} is not a fully qualified hostname such as shop.example.com"
        if self.email and not ("@" in self.email.strip("@") and self.email.isascii() and self.email.isprintable()):
            yield "Email", f"{self.email!r} is not a valid email address"
        if not self.terms_agreed:
            yield (
                "TermsAgreed",
                f"must be true to accept the CA's terms of service (see termsOfService in {self.url})",
            )
        if self.directory and not self.directory.startswith("https://"):
            yield "Directory", f"{self.directory!r} is not an https:// URL"
        if self.directory_ca_cert and "-----BEGIN CERTIFICATE-----" not in self.directory_ca_cert:
            yield (
                "DirectoryCACert",
                "is not in PEM format: provide the contents of the file, including 'BEGIN CERTIFICATE'",
            )
        if self.key_type and self.key_type not in KEY_TYPES:
            yield "KeyType", f"{self.key_type!r} is not one of {', '.join(KEY_TYPES)}"
        if self.challenge and self.challenge not in CHALLENGES:
            yield "Challenge", f"{self.challenge!r} is not one of {', '.join(CHALLENGES)}"
        if self.dns is not None and self.challenge not in ("", DNS_01):
            yield "DNS", f"has no effect with Challenge {self.challenge!r}: remove one of them"
        if (external := self.external_account) is not None:
            if not external.key_id:
                yield f"{EXTERNAL}.KeyID", "must not be empty: the CA provides it along with the key"
            if external.hmac_key and not _BASE64URL.fullmatch(external.hmac_key):
                yield ACCOUNT_KEY, "is not valid base64url: copy it exactly as the CA provides it"


def challenge_for(entry: AcmeEntry, listeners: Collection[Listener]) -> str:
    """Return the challenge type: the one that the entry specifies, or else one that the listeners can serve.

    ``listeners``: the listeners of all gateways that serve the certificate.
    """
    if entry.challenge or entry.uses_dns:
        return entry.challenge or DNS_01
    validations = [listener.tls.client_validation for listener in listeners if listener.tls is not None]
    if any(item is not None and not item.allow_missing for item in validations):
        return HTTP_01  # the CA has no client certificate to present
    plaintext_ports = {listener.port for listener in listeners if listener.is_http and listener.tls is None}
    tls_ports = {listener.port for listener in listeners if listener.tls is not None}
    if HTTP_PORT in plaintext_ports or (plaintext_ports and HTTPS_PORT not in tls_ports):
        return HTTP_01
    return TLS_ALPN_01


ACME_CERTIFICATE = Kind(
    "acme-certificate",
    AcmeEntry,
    read="mesh",
    write="mesh",
    level=1,
    editor=EditorHelp(
        label="ACME certificate",
        description=(
            "A gateway certificate that Let's Encrypt or another ACME CA issues, and that is renewed automatically."
        ),
        fields={
            "Hosts": "the hostnames to certify, which must resolve to the gateways",
            "Email": "the contact address for the CA",
            "TermsAgreed": "true to accept the CA's terms of service",
            "Directory": "the ACME directory URL; defaults to Let's Encrypt",
        },
        template={"Hosts": ["shop.example.com"], "Email": "", "TermsAgreed": False},
    ),
)
