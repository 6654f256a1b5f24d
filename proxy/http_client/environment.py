"""Chooses a forward proxy from ``HTTPS_PROXY`` and ``NO_PROXY``. Pure."""

from collections.abc import Callable, Mapping
from contextlib import suppress

from yarl import URL

from proxy.http_client.errors import InvalidRequest
from proxy.net.no_proxy import LOOPBACK, parse_bypass, split_list

ProxyEnvironment = Callable[[], Mapping[str, str]]
"""Returns the variables that apply to the next request. `dict` returns none."""

_METADATA = "169.254.0.0/16,fe80::/10,fd00:ec2::/32,fd20:ce::254,100.100.100.200,metadata.google.internal,metadata"
_MESH = "consul,240.0.0.0/4"
_ALWAYS_DIRECT = f"{LOOPBACK},0.0.0.0,::,{_METADATA},{_MESH}"
"""A proxy cannot reach these, or would reach its own."""


def variable(environment: Mapping[str, str], name: str) -> str:
    """Return a variable in upper or lower case; empty if it is not set."""
    return environment.get(name) or environment.get(name.lower(), "")


def proxy_from(environment: Mapping[str, str], url: URL) -> str | None:
    """Return the proxy for a request, or None to connect directly. Raises InvalidRequest."""
    proxy = variable(environment, "HTTPS_PROXY").strip()
    if not proxy or url.scheme != "https" or _is_listed(url, f"{_ALWAYS_DIRECT},{variable(environment, 'NO_PROXY')}"):
        return None
    if "://" not in proxy:
        proxy = f"http://{proxy}"
    with suppress(ValueError):  # its text may include the password
        parsed = URL(proxy)
        if parsed.scheme in ("http", "https") and parsed.host and "@" not in str(parsed.relative()):
            return proxy
    raise InvalidRequest(
        "HTTPS_PROXY must be http://HOST:PORT, with any special characters in credentials percent-encoded"
    )


def _is_listed(url: URL, no_proxy: str) -> bool:
    host = (url.raw_host or "").rstrip(".")
    for item in split_list(no_proxy):
        with suppress(ValueError):  # other programs read the variable too, and have their own syntax
            if parse_bypass(item.lstrip("*") or "*").matches(host, url.port or 0):
                return True
    return False
