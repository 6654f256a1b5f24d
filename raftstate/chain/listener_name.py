"""The made-up service that a gateway's listener is: ``/GATEWAY/LISTENER``, a name that no real service can have."""

from __future__ import annotations

ACME_LISTENER = "acme"
"""The name of a listener that a gateway has for the questions of authorities alone: no route leads on from it."""


def listener_service(gateway: str, listener: str) -> str:
    """Return the made-up service of a listener."""
    return f"/{gateway}/{listener}"


def is_listener(service: str) -> bool:
    """Whether a service is a listener's."""
    return service.startswith("/")
