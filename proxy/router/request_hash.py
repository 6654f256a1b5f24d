"""Hashes of requests and connections, for hash-based load balancing and sticky splits. Pure."""

import math
import re
from collections.abc import Callable, Sequence

from proxy.clusters.hashing import hash_of
from proxy.matching.conditions import parameters
from proxy.message.head import RequestView
from proxy.message.headers import Headers
from raftstate.model.proxy.plan import HashPolicy, Sticky

_COOKIE = re.compile(rb"\s*([^=;\s]+)\s*=\s*\"?([^;\"]*)")


def hash_request(
    policies: Sequence[HashPolicy], view: RequestView, source_ip: str, random: Callable[[], float]
) -> tuple[int | None, tuple[str, ...]]:
    """Return a request's hash (None if there is nothing to hash) and the cookies to set with the response."""
    parts: list[bytes] = []
    cookies: tuple[str, ...] = ()
    for policy in policies:
        value: bytes | None = None
        if policy.source_ip:
            value = source_ip.encode() or None
        elif policy.field == "header":
            values = view.headers.values(policy.field_value.lower().encode())
            value = b",".join(values) if values else None
        elif policy.field == "query_parameter":
            text = parameters(view.target.partition(b"?")[2]).get(policy.field_value)
            value = None if text is None else text.encode("latin-1", "replace")
        elif policy.field == "cookie":
            value = _cookie(view.headers, policy.field_value.encode())
            if value is None and (policy.cookie_ttl_s or policy.cookie_session):
                new_cookie = f"{int(random() * 2**53):014x}{int(random() * 2**53):014x}"
                value = new_cookie.encode()
                age = f"; Max-Age={math.ceil(policy.cookie_ttl_s)}" if policy.cookie_ttl_s else ""
                path = f"; Path={policy.cookie_path}" if policy.cookie_path else ""
                cookies = (*cookies, f"{policy.field_value}={new_cookie}{age}{path}; HttpOnly")
        if value is not None:
            parts.append(value)
            if policy.terminal:
                break
    return (hash_of(b"\0".join(parts)) if parts else None), cookies


def sticky_position(sticky: Sticky, splitter: str, view: RequestView | None, client: str) -> float | None:
    """Return a user's position among a splitter's splits, from 0 to 1; None if the call identifies no user.

    Every proxy computes the same one. It depends on the splitter, so that not all canaries get the same users.
    """
    user: bytes | None = None
    if sticky.source_ip:
        user = client.encode()
    elif view is not None and sticky.cookie:
        user = _cookie(view.headers, sticky.cookie.encode())
    elif view is not None:
        user = b",".join(view.headers.values(sticky.header.lower().encode()))
    return hash_of(splitter.encode() + b"\0" + user) / 2**64 if user else None


def _cookie(headers: Headers, wanted: bytes) -> bytes | None:
    for value in headers.values(b"cookie"):
        for key, cookie_value in _COOKIE.findall(value):
            if key == wanted:
                return bytes(cookie_value).rstrip()
    return None


def hash_connection(policies: Sequence[HashPolicy], source_ip: str) -> int | None:
    """Return a connection's hash; None if no policy applies to connections."""
    return hash_of(source_ip.encode()) if source_ip and any(policy.source_ip for policy in policies) else None
