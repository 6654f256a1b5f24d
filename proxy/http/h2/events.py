"""Events of an HTTP/2 connection, returned by :meth:`proxy.http.h2.core.Http2Core.receive`."""

from proxy.http.h2.fields import FieldList
from proxy.http.h2.request import Http2Request
from proxy.message.headers import Field


class Event:
    """Base of all events. ``stream_id`` is 0 for those of the connection."""

    def __init__(self, stream_id: int) -> None:
        self.stream_id = stream_id


class RequestReceived(Event):
    """The head of a request; ``end`` is set if it has no body."""

    def __init__(self, stream_id: int, message: FieldList, head: Http2Request, *, end: bool) -> None:
        super().__init__(stream_id)
        self.message = message
        self.head = head
        self.end = end

    @property
    def fields(self) -> list[Field]:
        """The request's fields, as they were received."""
        return self.message.fields


class ResponseReceived(Event):
    """The fields and status of a response. A status below 200 is informational, and another response follows."""

    def __init__(self, stream_id: int, message: FieldList, status: int, *, end: bool) -> None:
        super().__init__(stream_id)
        self.message = message
        self.status = status
        self.end = end

    @property
    def fields(self) -> list[Field]:
        """The response's fields."""
        return self.message.fields


class DataReceived(Event):
    """A part of a body. ``flow_bytes`` is its flow-controlled length, including padding."""

    def __init__(self, stream_id: int, data: bytes, flow_bytes: int, *, end: bool) -> None:
        super().__init__(stream_id)
        self.data = data
        self.flow_bytes = flow_bytes
        self.end = end


class TrailersReceived(Event):
    """The trailers that end a message."""

    def __init__(self, stream_id: int, message: FieldList) -> None:
        super().__init__(stream_id)
        self.message = message

    @property
    def fields(self) -> list[Field]:
        """The trailers' fields."""
        return self.message.fields


class WindowUpdated(Event):
    """The send window has grown, for a stream or, with stream ID 0, for the connection."""


class StreamReset(Event):
    """A stream was reset by the peer or, if ``text`` is set, by us because of a stream error."""

    def __init__(self, stream_id: int, code: int, text: str = "") -> None:
        super().__init__(stream_id)
        self.code = code
        self.text = text


class SettingsReceived(Event):
    """The peer's settings; ``windows`` is set if its initial window size changed."""

    def __init__(self, *, windows: bool) -> None:
        super().__init__(0)
        self.windows = windows


class PingReceived(Event):
    """The peer sent a PING; its acknowledgement is ready to be sent."""


class PingAcknowledged(Event):
    """The peer has read everything that was sent before :meth:`proxy.http.h2.core.Http2Core.ping`."""


class GoAwayReceived(Event):
    """The peer accepts no more streams, and does not process those above ``last_stream_id``."""

    def __init__(self, last_stream_id: int) -> None:
        super().__init__(0)
        self.last_stream_id = last_stream_id
