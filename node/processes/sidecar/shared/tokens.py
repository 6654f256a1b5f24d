"""How a shared proxy gets the ACL token of each of its services.

To list the sidecars, the proxy uses the first token with ``service:read`` on all services: the one from the flags,
the file ``dns``, or a service's.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from node.api.client.client import ApiClient


class TokenSource(Protocol):
    """Provides API clients with the right tokens. It is asked each time, so that a replaced token is found."""

    def instance_file(self, instance: str) -> Path | None:
        """Return the token file of an instance, if it has one."""

    def for_sidecar(self, service: str, instance: str) -> tuple[ApiClient, str]:
        """Return a sidecar's client, and a description of its token. Raises UserFacingError."""

    def for_listing(self) -> Iterator[ApiClient]:
        """Yield the clients that may be able to list the agent's sidecars."""
