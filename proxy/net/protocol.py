"""Transports and their callbacks: ``asyncio.Protocol`` in a form that mypyc can compile.

A compiled class cannot inherit from asyncio's own base class, and need not: asyncio calls a protocol's methods
whatever its class.
"""

from typing import Any, Protocol

from proxy.net.mypyc_hints import mypyc_attr


class Transport(Protocol):
    """The interface shared by our transports and asyncio's."""

    def write(self, data: bytes | bytearray | memoryview) -> None: ...
    def can_write_eof(self) -> bool: ...
    def write_eof(self) -> None: ...
    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def is_closing(self) -> bool: ...
    def close(self) -> None: ...
    def abort(self) -> None: ...
    def get_extra_info(self, name: str, default: Any = None) -> Any: ...
    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...
    def get_write_buffer_size(self) -> int: ...


@mypyc_attr(allow_interpreted_subclasses=True)
class TransportProtocol:
    """The callbacks of a transport. They do nothing by default."""

    __slots__ = ()

    def connection_made(self, transport: Any) -> None:
        """Begin to use the connection; ``transport`` is a :class:`Transport`."""

    def connect_failed(self, error: OSError) -> None:
        """Called instead of ``connection_made`` and ``connection_lost`` if no address could be connected to."""
        self.connection_lost(error)

    def data_received(self, data: bytes) -> None:
        """Handle received data."""

    def eof_received(self) -> bool | None:
        """Handle EOF from the other side. Return True to keep the connection open for writing."""
        return None

    def pause_writing(self) -> None:
        """Stop writing, because the buffer is full."""

    def resume_writing(self) -> None:
        """Resume writing, because most of the buffer was sent."""

    def flush(self) -> None:
        """Send the output of a batch of events. Scheduled by :meth:`~proxy.net.poller.Poller.flush_later`."""

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the end of the connection; ``exc`` is None after a graceful close."""


@mypyc_attr(allow_interpreted_subclasses=True)
class ChannelProtocol(TransportProtocol):
    """A protocol that is also a :class:`~proxy.net.channel.Channel`.

    It is a base class so that compiled code can call its methods directly.
    """

    __slots__ = ()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """See :class:`~proxy.net.channel.Channel`."""

    def pause_reading(self) -> None:
        """See :class:`~proxy.net.channel.Channel`."""

    def resume_reading(self) -> None:
        """See :class:`~proxy.net.channel.Channel`."""


NO_PROTOCOL = TransportProtocol()
"""The protocol of a transport that is closed."""
