"""Network addresses as text."""

import ipaddress
import re

LOOPBACK = "127.0.0.1"
WILDCARD_ADDRESSES = frozenset(("0.0.0.0", "::"))

_PORT = re.compile("[0-9]{1,5}")
_PASSWORD = re.compile(r"^(\s*[a-zA-Z][a-zA-Z0-9+.-]*://[^/?#@:\[\]]*:)(?:[^/?#]*|(?!\d+[/?#]).*)@", re.DOTALL)
"""The start of a URL up to the end of its password, which may contain an unescaped slash."""


def without_password(url: str) -> str:
    """Return a URL that is safe to display, with ``***`` in place of its password."""
    return _PASSWORD.sub(r"\1***@", url)


def host_port(host: str, port: int | str) -> str:
    """Return ``host:port``, with an IPv6 address in brackets (RFC 3986)."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def partition_address(text: str, *, has_port: bool = False) -> tuple[str, str]:
    """Return the host of ``HOST[:PORT]`` without brackets, and the port or an empty string. Validates neither.

    An IPv6 address without brackets is taken whole, unless the text is known to have a port.
    """
    host, colon, port = text.rpartition(":")
    is_bare_ipv6 = ":" in host and not host.endswith("]")
    if not colon or text.endswith("]") or (is_bare_ipv6 and not has_port):
        return text.strip("[]"), ""
    return host.strip("[]"), port


def split_host_port(address: str, default_port: int | None = None) -> tuple[str, int]:
    """Return the parts of an address that is stored or was checked before. For new input, use `parse_address`.

    Without ``default_port``, it must end in a port, and needs no brackets. Only then does it raise ValueError.
    """
    host, port = partition_address(address, has_port=default_port is None)
    if default_port is None or _PORT.fullmatch(port):
        return host, int(port)
    return address.strip("[]"), default_port


def parse_address(text: str, default_port: int | None = None) -> tuple[str, int]:
    """Parse a user's ``HOST:PORT``. The host may be empty, and the port 0. Raises ValueError.

    If the whole text is an IPv6 address, it has no port, which is an error without ``default_port``.
    """
    host, port = partition_address(text, has_port=not is_ip(text))
    if text.count("[") == text.count("]") and (":" not in host or is_ip(host)):
        if not port and default_port is not None:
            return host, default_port
        if _PORT.fullmatch(port) and int(port) < 65536:
            return host, int(port)
    raise ValueError(f"{text[:80]!r} is not HOST:PORT, with an IPv6 address in brackets")


def listen_address(bind_address: str, registered: str, node_address: str) -> str:
    """Return the address on which a proxy listens.

    As in Consul, this is its ``bind_address``, else the instance's ``registered`` address, else all
    addresses of the host. ``node_address`` is the agent's address: if it is on loopback, the node is reachable only
    locally, and so are its sidecars.
    """
    if bind_address:
        return bind_address
    if registered not in WILDCARD_ADDRESSES and is_ip(registered):
        return registered
    if node_address in ("", "localhost"):
        return LOOPBACK
    if not is_ip(node_address):
        return "0.0.0.0"
    node = ipaddress.ip_address(node_address)
    if node.is_loopback:
        return node_address
    return "::" if node.version == 6 else "0.0.0.0"


def is_ip(text: str) -> bool:
    """Whether a string is an IP address."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def is_network(text: str) -> bool:
    """Whether a string is an IP address or a network such as ``10.0.0.0/8``."""
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        return False
    return True


def is_loopback(text: str) -> bool:
    """Whether a string is a loopback IP address."""
    return is_ip(text) and ipaddress.ip_address(text).is_loopback
