"""The proxies between the client and the server of a case."""

import ssl
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from proxy.identity import contexts
from raftstate.model.proxy.external import ExternalTls
from raftstate.model.proxy.sidecar import Endpoint, GatewayListener, ListenerCertificate
from tests.property.transfers.cases import Case, Event
from tests.property.transfers.envoy import Envoy
from tests.support.gateways.egress import egress, outside, server_tls, trusting
from tests.support.gateways.ingress import PARENTS, Entries, Gateway, certificate_for, gateway, https, to_all
from tests.support.sidecars.agentless import Member, Mesh
from tests.support.trust.certs import TestCA

DRAIN_TIMEOUT_S = 1000.0
"""Longer than any case."""


@dataclass
class Proxies:
    """Lictor's proxies on a path. If Envoy is one of the two, both fields are the other, or an idle one."""

    port: int
    caller: Member
    callee: Member
    ingress: Gateway | None = None

    async def apply(self, event: Event) -> None:
        """Make an event happen. A reload or a drain returns when the proxy has stopped."""
        member = self.caller if event.at_caller else self.callee
        if event.kind == "update":
            await member.push(self=replace(member.sidecar.config.self, config={"local_connect_timeout_ms": 4000}))
        elif event.kind != "renew":
            await member.sidecar.drain(DRAIN_TIMEOUT_S, replaced=event.kind == "reload")
        else:
            await member.push(leaf=CA.leaf(member.service, member.instance, ca=False))  # cached apart from the first
            if self.ingress is not None and self.ingress.secure:
                renewed = replace(self.ingress.spec, listener=https(certificate_for("shop.example")))
                await self.ingress.member.push(upstreams=(renewed,))


@dataclass
class Certificates:
    """For the TLS connections outside the mesh."""

    folder: tempfile.TemporaryDirectory[str]
    listener: ListenerCertificate
    server: ssl.SSLContext
    trust: ExternalTls
    client: ssl.SSLContext


@cache
def certificates(alpn: str) -> Certificates:
    folder = tempfile.TemporaryDirectory()
    certificate, trust = trusting(Path(folder.name), "shop.example", "127.0.0.1")
    server, client = server_tls(Path(folder.name), certificate), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
    for context in (server, client):
        context.set_alpn_protocols([alpn])
    return Certificates(folder, certificate, server, trust, client)


def alpn_of(protocol: str) -> str:
    return "h2" if protocol == "h2" else "http/1.1"


class _ReusedLeaves(TestCA):
    """Returns the same leaf for an instance in every case, so that its TLS contexts can be reused."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.leaf = cache(self.leaf)  # type: ignore[method-assign]


CA = _ReusedLeaves()
_new_context = contexts._context
_contexts: dict[str, ssl.SSLContext] = {}


def _reused_context(protocol: int, path: str, *settings: Any) -> ssl.SSLContext:
    """Creating the TLS contexts of two proxies would cost more than the rest of a case."""
    key = repr((protocol, Path(path).read_text(), settings))
    if key not in _contexts:
        _contexts[key] = _new_context(protocol, path, *settings)
    return _contexts[key]


@asynccontextmanager
async def proxies(case: Case, server_port: int, envoy: Envoy | None) -> AsyncIterator[Proxies]:
    """Run the proxies of a case in front of its server."""
    protocol = "tcp" if not case.parses_http else "http2" if case.server == "h2" else "http"
    async with Mesh() as mesh, AsyncExitStack() as stack:
        mesh.ca = CA
        stack.enter_context(patch.object(contexts, "_context", _reused_context))
        if case.route.startswith("terminating"):
            way = await stack.enter_async_context(egress(mesh))
            tls = certificates(alpn_of(case.server)).trust if case.route == "terminating-tls" else None
            await way.lead(outside("site", server_port, protocol=protocol, tls=tls), route=False)
            await way.caller.route("backend", way.endpoint("site"), protocol=protocol)
            yield Proxies(way.caller.ports.upstreams["backend"], way.caller, way.gateway)
        elif case.route.startswith("ingress"):
            site = await _callee(mesh, server_port, protocol)
            edge = await stack.enter_async_context(gateway(mesh, secure=case.route == "ingress-tls"))
            await _serve(edge, site, protocol)
            yield Proxies(edge.port, edge.member, site, edge)
        elif envoy is None:
            site = await _callee(mesh, server_port, protocol)
            web = await _caller(mesh, site.endpoint, "tcp" if case.route == "tcp-caller" else protocol)
            yield Proxies(web.ports.upstreams["site"], web, site)
        elif case.route != "envoy-callee":
            site = await _callee(mesh, server_port, protocol, envoy.lictor_port)
            yield Proxies(envoy.outbound_ports[case.route, protocol], site, site)
        else:
            web = await _caller(
                mesh, Endpoint("node", "127.0.0.1", envoy.inbound_ports[protocol], "site", "site-1"), protocol
            )
            yield Proxies(web.ports.upstreams["site"], web, web)


async def _callee(mesh: Mesh, server_port: int, protocol: str, public_port: int = 0) -> Member:
    options = {"public_port": public_port} if public_port else {}
    site = await mesh.member("site", "site-1", port=server_port, options=options)
    await site.allow("edge", "web")
    await site.push(self=replace(site.sidecar.config.self, protocol=protocol))
    return site


async def _caller(mesh: Mesh, endpoint: Endpoint, protocol: str) -> Member:
    web = await mesh.member("web", "web-1", upstreams=("site",))
    await web.route("site", endpoint, protocol=protocol)
    return web


async def _serve(edge: Gateway, site: Member, protocol: str) -> None:
    listener = https(certificates("h2").listener) if edge.secure else GatewayListener()
    entries: Entries = {("service-defaults", "site"): {"Protocol": protocol}}
    if protocol == "tcp":
        entries["tcp-route", "site"] = {"Parents": PARENTS, "Services": [{"Name": "site"}]}
    else:
        entries["http-route", "site"] = to_all("site")
    await edge.serve(entries, {"site": site}, listener, "tcp" if protocol == "tcp" else "http")
