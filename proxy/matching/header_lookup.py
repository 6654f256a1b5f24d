"""The one lookup of a request's headers for routes, permissions and limits. It sees what the app will get. Pure."""

from msgspec.structs import replace

from proxy.message.headers import Headers
from raftstate.model.rows.intention import HeaderMatch


def header_values(name: bytes, method: str, target: str, headers: Headers, *, fold: bool) -> list[bytes]:
    """Return the values of a header, or of one of HTTP/2's pseudo-headers, whichever version the request has.

    ``headers`` come from `RequestView.forwarded_headers`. With ``fold``, ``_`` and ``.`` in a name count as ``-``.
    """
    if not name.startswith(b":"):
        return headers.values_folded(name) if fold else headers.values(name)
    if name == b":authority":
        return headers.values(b"host")
    if name == b":method":
        return [method.encode("latin-1", "replace")]
    if name == b":path":
        return [target.encode("latin-1", "replace")]
    if name == b":scheme":
        return [b"https" if headers.first(b"x-forwarded-proto") == b"https" else b"http"]
    return []


def with_protocol_case(match: HeaderMatch) -> HeaderMatch:
    """Return a condition that ignores case if it is about an upgrade, as apps do (RFC 9110, section 7.8)."""
    if match.present or match.name.lower() not in ("upgrade", "connection"):
        return match
    return replace(match, regex=f"(?i){match.regex}") if match.regex else replace(match, ignore_case=True)
