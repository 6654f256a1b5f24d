"""Exceptions that become error responses: a status code and plain text, as in Consul."""

UNKNOWN_PATH = "Invalid URL path: not a recognized HTTP API endpoint"


class HttpError(Exception):
    """An error response with this status and text. ``headers`` are added to it. ``reason`` is its code, if
    the status does not imply it."""

    def __init__(self, status: int, text: str, headers: dict[str, str] | None = None, *, reason: str = "") -> None:
        super().__init__(text)
        self.status = status
        self.text = text
        self.headers = headers or {}
        self.reason = reason


class BadRequest(HttpError):
    """400: the request is malformed; the text names the parameter or field."""

    def __init__(self, text: str) -> None:
        super().__init__(400, text)


class NotFound(HttpError):
    """404 with a message."""

    def __init__(self, text: str) -> None:
        super().__init__(404, text)


class NotSupported(HttpError):
    """501: a Consul feature that Lictor does not support."""

    def __init__(self, what: str, alternative: str = "") -> None:
        super().__init__(501, f"{what} is not supported by Lictor" + (f"; {alternative}" if alternative else ""))


class OtherDatacenter(HttpError):
    """A request's body names another datacenter. The request runs again there, unless ``?dc=`` differs."""

    def __init__(self, datacenter: str, expected: str) -> None:
        super().__init__(
            400,
            f"the request is for datacenter {expected!r}, but its body names {datacenter[:80]!r}: "
            "use the same datacenter in ?dc= and in the body",
        )
        self.datacenter = datacenter


def require_datacenter(provided: str, expected: str) -> None:
    """Reject a row of another datacenter. A part of a request must not decide where all of it is written."""
    if provided and provided.lower() != expected.lower():
        raise BadRequest(
            f"Datacenter is {provided[:80]!r}, but the request is for {expected!r}: remove that field, or send the "
            "whole request to that datacenter with ?dc="
        )
