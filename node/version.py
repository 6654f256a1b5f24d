"""Lictor's version, and the versions of Consul and Envoy that it is compatible with."""

from __future__ import annotations

LICTOR_VERSION = "0.4.0"
"""The version of this release; ``pyproject.toml`` reads it from here."""
CONSUL_VERSION, CONSUL_BUILD_DATE = "1.20.0", "2025-01-01T00:00:00Z"
"""The version of Consul's API and command that Lictor follows; clients read it and expect what it has."""
ENVOY_VERSIONS = ("1.40.2", "1.39.3")
"""The versions of Envoy that agents can configure, the tested one first. Nomad starts that one."""
ENVOY_LOWEST = (1, 39, 1)
"""Older ones let through some of what permissions deny, and take repeated headers for another route."""
VERSION_META = "lictor-version"
"""The key of a node's metadata that has the version of its agent."""


def unsupported_envoy(version: tuple[int, ...]) -> str:
    """Return what to tell the user of an Envoy of some version; empty when it is supported, or not known."""
    if not any(version) or version >= ENVOY_LOWEST:
        return ""
    found, lowest = (".".join(map(str, one)) for one in (version, ENVOY_LOWEST))
    return f"Envoy {found} is not supported and may let through what intentions deny: run {lowest} or later"
