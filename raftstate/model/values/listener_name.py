"""The synthetic service name of a gateway listener: ``/GATEWAY/LISTENER``, which no real service can have."""

ACME_LISTENER = "acme"
"""The name of the listener that serves only ACME challenges. It has no routes."""


def listener_service(gateway: str, listener: str) -> str:
    """Return the synthetic service name of a listener."""
    return f"/{gateway}/{listener}"


def is_listener(service: str) -> bool:
    """Whether a service name is that of a listener."""
    return service.startswith("/")
