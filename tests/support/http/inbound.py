"""A sidecar's inbound pipeline, with authorization decisions and app connections supplied by the test."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from proxy.authz import Decision, Request
from proxy.filters.chain import build_pipeline
from proxy.filters.context import FilterContext
from proxy.http.counters import HttpCounters
from proxy.http.manager import ConnectionManager
from proxy.http.options import HttpOptions
from proxy.net.channel import Channel
from proxy.router.app_client import AppClient, Dial
from proxy.router.h1_app import AppHttp1Connection
from proxy.router.h2_app import AppHttp2Connection
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.values.identity import Identity

ME = SidecarSelf("db-sidecar", "db", "db-1", "node", "dc1", "td.consul", "127.0.0.1", 20000, "127.0.0.1", 8080)


@dataclass
class Caller:
    identity: Identity
    dial: Dial
    decide: Callable[[Request], Decision]
    counters: HttpCounters
    certificate_sha256: str = ""
    on_done: Callable[[], None] | None = None


class _Authorizer:
    decide: Callable[[Request], Decision]

    def authorize_request(self, identity: Identity, request: Request) -> Decision:
        return self.decide(request)


class InboundSide:
    """Wraps a connection manager and exposes its attributes. All requests are authorized as the most recent
    caller.
    """

    def __init__(self, options: HttpOptions, **filters: Any) -> None:
        self.manager = ConnectionManager(options)
        self._authorizer = _Authorizer()
        self._context = FilterContext(options.service, ME, authorizer=self._authorizer)
        self.configure(**filters)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.manager, name)

    def configure(self, **filters: Any) -> None:
        """Change fields of the :class:`FilterContext`."""
        self._context = replace(self._context, **filters)
        self.manager.pipeline = build_pipeline(self._context)

    def client(self, channel: Channel, caller: Caller) -> AppClient:
        self._authorizer.decide = caller.decide
        client = AppClient(channel, caller.counters, caller.identity, caller.dial, caller.on_done)
        client.certificate_sha256 = caller.certificate_sha256
        return client


class InboundHttp(InboundSide):
    def serve(self, channel: Channel, caller: Caller) -> AppHttp1Connection:
        return AppHttp1Connection(self.manager, self.client(channel, caller))


class InboundHttp2(InboundSide):
    def serve(self, channel: Channel, caller: Caller) -> AppHttp2Connection:
        return AppHttp2Connection(self.manager, self.client(channel, caller))
