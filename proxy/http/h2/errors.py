"""Protocol errors of an HTTP/2 peer."""

from h2.errors import ErrorCodes

from proxy.errors import ProxyError


class Http2Error(ProxyError):
    """A connection error. ``code`` goes to the peer (RFC 9113, section 7), the text to the log."""

    def __init__(self, code: ErrorCodes, text: str) -> None:
        super().__init__(text)
        self.code = code


class StreamError(ProxyError):
    """A stream error, which ends one stream only (section 5.4.2); most often a malformed message (section 8.1.1)."""

    def __init__(self, code: ErrorCodes, text: str) -> None:
        super().__init__(text)
        self.code = code


def malformed(text: str) -> StreamError:
    """Return the stream error for a malformed message (section 8.1.1)."""
    return StreamError(ErrorCodes.PROTOCOL_ERROR, f"a malformed message: {text}")


def compression_error(text: str) -> Http2Error:
    """Return the connection error for an invalid header block (section 4.3)."""
    return Http2Error(ErrorCodes.COMPRESSION_ERROR, f"a header block cannot be decoded: {text}")
