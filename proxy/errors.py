"""Proxy errors. Each message states what happened and, if the user can act on it, what to do."""


class ProxyError(Exception):
    """Base class of all errors that the ``proxy`` package raises deliberately."""


class BadConfiguration(ProxyError):
    """An option or a section of the configuration stream is invalid; the message names it."""


class PortUnavailable(ProxyError):
    """A listening socket could not be bound."""

    def __init__(self, problem: str, advice: str = "") -> None:
        super().__init__(f"{problem}; {advice}" if advice else problem)
        self.problem = problem


_LOCAL_CAUSES = frozenset(("app-down", "closed", "no-descriptors", "not-ready", "too-many-pending"))


class BadCertificate(ProxyError):
    """A peer's certificate does not prove an acceptable identity. ``cause`` is a short label for metrics."""

    def __init__(self, cause: str, text: str) -> None:
        super().__init__(text)
        self.cause = cause


class ConnectFailed(ProxyError):
    """A peer could not be reached or did not complete the handshake. ``cause`` is a short label for metrics."""

    def __init__(self, cause: str, text: str) -> None:
        super().__init__(text)
        self.cause = cause

    @property
    def is_refused(self) -> bool:
        """Whether nothing listens at the peer's address."""
        return isinstance(self.__cause__, ConnectionRefusedError)

    @property
    def is_local(self) -> bool:
        """Whether the cause is local, so that trying another peer would not help."""
        return self.cause in _LOCAL_CAUSES


class HostDenied(OSError):
    """A caller has selected a host of an external service that intentions keep it from reaching."""


class MuxError(ProxyError):
    """The peer violated the multiplexing protocol, which ends the session."""


class StreamClosed(ProxyError):
    """The stream has ended: reset by the peer, terminated by policy, or its session was lost."""


class Truncated(StreamClosed):
    """A server has ended its response in the middle. What it has sent is delivered before the client's reset."""


class StreamRefused(ProxyError):
    """The destination's sidecar rejected the stream; none of its data has reached the app."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
