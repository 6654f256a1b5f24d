"""``DNS`` of an ``acme-certificate``: how the records of DNS-01 challenges are published."""

import re
from typing import override
from urllib.parse import urlsplit

import msgspec

from raftstate.entries.schema import Problems, Schema

TSIG_KEY = "DNS.RFC2136.Secret"
ALGORITHMS = ("hmac-sha256", "hmac-sha384", "hmac-sha512")
_BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?")


class DynamicUpdate(Schema, frozen=True):
    """``RFC2136``: a primary name server, and the TSIG key that may update it."""

    server: str = ""
    zone: str = ""
    key_name: str = ""
    algorithm: str = ""
    secret: str = ""
    """In base64. Stored encrypted."""

    @property
    def endpoint(self) -> tuple[str, int]:
        """The server's host and port. Raises ValueError."""
        url = urlsplit(f"//{self.server}")
        if not url.hostname or url.netloc != self.server or "@" in self.server:
            raise ValueError(self.server)
        return url.hostname, url.port or 53

    @override
    def input_problems(self) -> Problems:
        try:
            _ = self.endpoint
        except ValueError:
            yield "Server", "must be the primary name server, such as ns1.example.com or [2001:db8::1]:53"
        if not self.key_name:
            yield "KeyName", "must be the name of the TSIG key"
        if self.algorithm and self.algorithm not in ALGORITHMS:
            yield "Algorithm", f"{self.algorithm!r} is not one of {', '.join(ALGORITHMS)}"
        if not _BASE64.fullmatch(self.secret):
            yield "Secret", "is not valid base64: copy it from the output of tsig-keygen"


class DnsSettings(Schema, frozen=True):
    """``DNS``. Without ``RFC2136``, the servers run their ``acme_dns_hook``."""

    rfc2136: DynamicUpdate | None = msgspec.field(default=None, name="RFC2136")
    propagation_seconds: int = 30
    """How long all name servers of the zone may take to serve a new record."""

    @override
    def input_problems(self) -> Problems:
        if not 0 <= self.propagation_seconds <= 3600:
            yield "PropagationSeconds", "must be between 0 and 3600"
