"""Parses health check targets: URLs and ``host:port`` addresses. Pure."""

import re
import socket
from typing import NamedTuple
from urllib.parse import quote

from raftstate.model.values.address import partition_address, without_password

_URL = re.compile(
    r"(?:(?P<scheme>https?)://)?(?:(?P<user>[^/?#@]*)@)?(?P<host>\[[^\]/?#]+\]|[^/?#:\[\]]*)(?::(?P<port>[^/?#]*))?"
    r"(?P<path>[^#]*)(?:#.*)?",
    re.IGNORECASE | re.DOTALL,
)


class Target(NamedTuple):
    """A parsed URL."""

    tls: bool
    host: str
    port: int
    path: str
    user: str


def parse_url(url: str) -> Target:
    """Parse an http or https URL. Raises ValueError.

    An IPv4 address may be in brackets, and a port may be a service name. The scheme defaults to http if there is a
    port. The host defaults to 127.0.0.1.
    """
    match = _URL.fullmatch(url.strip())
    invalid = ValueError(f"{without_password(url)[:200]!r} is not a URL like http://127.0.0.1:8080/health")
    if match is None or not (match["port"] or (match["scheme"] and match["host"])):
        raise invalid
    tls = (match["scheme"] or "").lower() == "https"
    default_port = 443 if tls else 80
    try:
        port = port_number(match["port"]) if match["port"] else default_port
    except ValueError:
        raise invalid from None  # the apparent port may be the start of a password
    path = match["path"] if match["path"].startswith("/") else "/" + match["path"]
    return Target(
        tls,
        match["host"].strip("[]") or "127.0.0.1",
        port,
        quote(path, safe="%/:?=&~+!$,;'@()*[]"),
        match["user"] or "",
    )


def parse_target(target: str) -> tuple[str, int]:
    """Parse ``host:port``, with the port by number or name. Raises ValueError."""
    host, port = partition_address(target, has_port=True)
    if not port:
        raise ValueError(f"{target[:80]!r} is not HOST:PORT")
    return host or "127.0.0.1", port_number(port)


def port_number(text: str) -> int:
    """Return a port by its number or its name, such as ``http``. Raises ValueError."""
    if text.isascii() and text.isdigit():
        number = int(text[:6])
    else:
        try:
            number = socket.getservbyname(text)
        except OSError, ValueError:
            number = 0
    if not 0 < number < 65536:
        raise ValueError(f"{text[:80]!r} is not a port")
    return number
