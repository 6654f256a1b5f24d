"""The settings of an ingress gateway's optional filters, in the form that gateways receive."""

from raftstate.model.wire import Wire

GRPC_WEB = "grpc-web"
"""Represents the gRPC-Web filter, which has no settings."""


class ClientAddresses(Wire, frozen=True, cache_hash=True):
    """Which clients are admitted, by IP address or network. ``deny`` wins, and an empty ``allow`` admits all."""

    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()


class ForwardAuth(Wire, frozen=True, cache_hash=True):
    """The mesh service that authorizes each request before it is forwarded."""

    service: str
    path: str = "/"
    timeout_s: float = 5.0
    copy_headers: tuple[str, ...] = ()
    """The headers of the service's response that are set on the request. Clients cannot send them."""
    sign_in_url: str = ""
    """Where a browser is redirected in place of a 401."""


class Compression(Wire, frozen=True, cache_hash=True):
    """Which responses are compressed."""

    min_size: int = 1024
    """In bytes. A response of unknown length is compressed."""
    content_types: tuple[str, ...] = ()
    """Media types, or patterns such as ``text/*``; empty selects the common text formats."""
    authenticated: bool = False
    """Whether responses to requests with credentials are compressed too."""
