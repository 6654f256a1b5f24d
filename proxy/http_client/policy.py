"""The policy for outbound HTTP requests. Each caller states only how it differs from the defaults here."""

import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field

from yarl import URL

from proxy.http_client.environment import proxy_from


@dataclass(frozen=True, kw_only=True)
class Policy:
    """How a request is sent, and what it may cost."""

    tls: ssl.SSLContext | None = None
    """The trusted CAs and the client certificate, from `proxy.net.tls_client`. None trusts the system's CAs."""
    server_name: str = ""
    """The name to expect in the server's certificate, if it is not the URL's host."""
    proxy: str = ""
    """The URL of a forward proxy for every request."""
    proxy_environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The variables in which ``HTTPS_PROXY`` and ``NO_PROXY`` are looked up, unless ``proxy`` is set."""
    timeout_s: float = 10.0
    """For the whole request, including the response's body."""
    connect_timeout_s: float | None = None
    response_bytes_max: int = 1024 * 1024
    """After decompression."""
    accepts_compression: bool = False
    follows_redirects: bool = False
    """Off by default, because a redirect could take credentials to another server."""
    repeats_writes: bool = True
    """Whether a PUT or DELETE is sent again if its connection closes before the response (RFC 9112, 9.3.1)."""

    def proxy_for(self, url: URL) -> str | None:
        """Return the forward proxy for a request, or None to connect directly. Raises InvalidRequest."""
        return self.proxy or proxy_from(self.proxy_environment, url)
