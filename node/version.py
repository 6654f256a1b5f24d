"""Lictor's version, and the versions of Consul and Envoy that it is compatible with."""

import re

LICTOR_VERSION = "0.16.0"
"""The version of this release; ``pyproject.toml`` reads it from here."""
PREVIOUS_RELEASE = "0.15.0"
"""The oldest release that can run beside this one."""
CONSUL_VERSION = "1.20.0"
CONSUL_BUILD_DATE = "2025-01-01T00:00:00Z"
"""The Consul version whose API and CLI Lictor implements; clients use it to detect features."""
RAFT_PROTOCOL = "3"
"""The version of Raft that Consul reports; clients only print it."""
ENVOY_VERSIONS = ("1.40.2", "1.39.3")
"""The versions of Envoy that agents can configure, the tested one first. Nomad uses the first."""
ENVOY_VERSION_MIN = (1, 39, 1)
"""Older versions get fewer protocol upgrades, and route requests with repeated headers differently."""


def version_numbers(version: str) -> tuple[int, ...]:
    """Return the numbers of a version; zeros if it is unknown."""
    return (*map(int, re.findall(r"\d+", version)), 0, 0, 0)[:3]


def is_too_old(version: str) -> bool:
    """Whether a version of Lictor is older than `PREVIOUS_RELEASE`."""
    return version_numbers(version) < version_numbers(PREVIOUS_RELEASE)


def unsupported_envoy(version: tuple[int, ...]) -> str:
    """Return a warning for an unsupported Envoy version; empty if the version is supported or unknown."""
    if not any(version) or version >= ENVOY_VERSION_MIN:
        return ""
    actual, minimum = (".".join(map(str, item)) for item in (version, ENVOY_VERSION_MIN))
    return f"Envoy {actual} is not supported, so its app cannot accept all protocol upgrades: run {minimum} or later"
