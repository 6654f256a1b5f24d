"""Field types whose input needs cleaning, such as names with surrounding whitespace. Pure.

To Python and msgspec they are plain strings. `node.config.input.consul_json` passes such fields of requests and files
through the functions here, so stored values are clean.
"""

import re
from typing import Annotated, Any

from raftstate.model.values.address import is_ip
from raftstate.model.values.input_warnings import warn, warn_if_lenient

NAME, HOST, ADDRESS, TAGGED_ADDRESS = "a name", "a host", "an address", "a tagged address"
Name = Annotated[str, NAME]
"""A name. Surrounding whitespace is removed."""
Host = Annotated[str, HOST]
"""A bare IP address or hostname."""
Address = Annotated[str, ADDRESS]
"""The address of a service or node. A value that is not a `Host`, such as a URL, is stored with a warning."""
TaggedAddress = Annotated[str, TAGGED_ADDRESS]
"""An address that only clients interpret. Some clients, such as the Go framework Kratos, store URLs here."""

_NOT_IN_HOST = re.compile(r"[\s/:\[\]@]")
_USER_OR_QUERY = re.compile(r"(?:(?<=://)|^(?!.*://)).*@|\?.*", re.DOTALL)
"""The parts of a URL that may be secret."""


def clean_name(value: Any) -> Any:
    """Strip whitespace from a string; return any other value unchanged."""
    return value.strip() if isinstance(value, str) else value


def bare_host(text: str) -> str | None:
    """Return an IP address or hostname without the whitespace and brackets around it; None for any other text."""
    text = text.strip()
    bare = text[1:-1] if text[:1] == "[" and text[-1:] == "]" else text
    return bare if not _NOT_IN_HOST.search(bare) or is_ip(bare) else None


def clean_host(value: Any) -> Any:
    """Return the `bare_host` of a string, and any other value unchanged. Raises ValueError for an invalid host."""
    if not isinstance(value, str):
        return value
    if (host := bare_host(value)) is not None:
        return host
    if not warn_if_lenient(_invalid_host_message(value)):
        raise ValueError(_invalid_host_message(value))
    return value


def clean_address(value: Any) -> Any:
    """Like `clean_tagged_address`, but warn about a string that is not a host."""
    if isinstance(value, str) and bare_host(value) is None:
        warn(
            f"Address {_invalid_host_message(value)}. "
            "It is stored as given, but left out of DNS and Prometheus targets"
        )
    return clean_tagged_address(value)


def clean_tagged_address(value: Any) -> Any:
    """Return the `bare_host` of a string if it has one; otherwise the value as it is."""
    host = bare_host(value) if isinstance(value, str) else None
    return value if host is None else host


def _invalid_host_message(text: str) -> str:
    text = _USER_OR_QUERY.sub("", text.strip()[:2048])
    quoted_text = repr(text[:80])
    if "/" in text:
        host = re.split(r"[/:]", text.rpartition("://")[2])[0][:80] or "10.0.0.1"
        return f"{quoted_text} is not an IP address or hostname: omit the scheme, port and path, as in {host}"
    if re.search(r":[0-9]+$", text):
        return (
            f"{quoted_text} has a port: specify only the address, as in 10.0.0.1, and put the port in its own field"
        )
    return f"{quoted_text} is not an IP address or hostname"


def is_clean_host(value: Any) -> bool:
    """Whether `clean_host` certainly returns the value unchanged. Always False for an IPv6 address."""
    return not isinstance(value, str) or not _NOT_IN_HOST.search(value)
