"""The ways in which an outbound HTTP request fails."""

from proxy.errors import ProxyError


class RequestFailed(ProxyError):
    """A request got no complete response. Unless it is `NotSent`, the server may have acted on it."""


class TimedOut(RequestFailed):
    """The response was not complete within the policy's timeout."""


class TooLarge(RequestFailed):
    """The response's body exceeds the policy's limit."""


class InvalidRequest(RequestFailed):
    """The method, the URL or a header cannot be written in HTTP."""


class NotSent(RequestFailed):
    """No connection was established."""


class ConnectTimedOut(NotSent, TimedOut):
    """No connection was established within the policy's connect timeout."""


class UntrustedCertificate(NotSent):
    """The server's certificate failed verification."""


class ProxyRefused(NotSent):
    """The forward proxy responded to CONNECT with ``status``."""

    def __init__(self, status: int) -> None:
        super().__init__(f"the proxy responded with status {status}")
        self.status = status
