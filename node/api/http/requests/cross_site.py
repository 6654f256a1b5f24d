"""Detects requests that a web page may have forged: cross-site writes, and DNS rebinding."""

import ipaddress
from collections.abc import Mapping
from functools import lru_cache
from urllib.parse import urlsplit

from aiohttp import web

from node.api.http.requests.context import LOCAL_NAMES, Context
from node.api.http.requests.errors import HttpError
from raftstate.model.values.address import partition_address

_LOOPBACK_NAMES = frozenset({"localhost", "localhost.localdomain", "ip6-localhost"})


def reject_forged(ctx: Context, request: web.Request, *, reason: str = "") -> None:
    """Raise HttpError (403) if a web page may have forged a request."""
    if rejection := cross_site_error(request.method, request.headers, ctx.options.allowed_hosts, tls=request.secure):
        raise HttpError(403, rejection, reason=reason)


def cross_site_error(method: str, headers: Mapping[str, str], allowed: frozenset[str], *, tls: bool = False) -> str:
    """Return why a request is rejected as possibly forged by a web page, or an empty string.

    A cross-origin page can make a browser send requests to loopback; the Origin header reveals that. A name that the
    page's owner controls may resolve to 127.0.0.1 (DNS rebinding); the Host header reveals that. Over ``tls``, any
    name is accepted, because the browser has checked it against the certificate.
    """
    host = partition_address(headers.get("Host", ""))[0]
    if tls:
        allowed |= {host.rstrip(".").lower()}
    if host and not _is_trusted_host(host, allowed):
        return (
            f"Host {host!r} is not an allowed hostname for this API; use its IP address, or add the name to "
            "http_allowed_hosts in the agent's configuration"
        )
    origin = headers.get("Origin", "")
    is_write = method not in ("GET", "HEAD", "OPTIONS")
    if origin and is_write and not _is_same_origin(urlsplit(origin).hostname or "", host, allowed):
        return f"writes from the web origin {origin!r} are not accepted"
    if headers.get("Sec-Fetch-Site", "") == "cross-site" and is_write:
        return "cross-site writes are not accepted"
    return ""


@lru_cache(maxsize=256)
def _is_trusted_host(host: str, allowed: frozenset[str]) -> bool:
    """Whether a Host is accepted. An IP address cannot be rebound, and a name without a dot is a local one."""
    is_local_name = LOCAL_NAMES in allowed and "." not in host.rstrip(".")
    return is_local_name or _is_allowed_name(host, allowed) or _address(host) is not None


def _is_same_origin(origin: str, host: str, allowed: frozenset[str]) -> bool:
    """Whether an origin is trusted: an allowed name, a loopback address, or the IP address in ``Host``."""
    address = _address(origin)
    return _is_allowed_name(origin, allowed) or (address is not None and (address.is_loopback or origin == host))


def _is_allowed_name(host: str, allowed: frozenset[str]) -> bool:
    host = host.rstrip(".").lower()
    return host in _LOOPBACK_NAMES or host in allowed


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
