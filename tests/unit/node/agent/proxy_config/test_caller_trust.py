"""The agent tells each sidecar which callers are gateways, and which claim headers protect its service."""

from pathlib import Path
from typing import Any

import pytest

from proxy.config.configuration import Configuration
from proxy.config.external import ExternalServiceConfiguration
from raftstate.entries.gateway_trust import TrustCompiler
from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.gateway_trust import TrustRow
from raftstate.model.proxy.sidecar import CallerTrust, SidecarUpdate, TrustedGateway
from raftstate.model.rows.jwt import JwtForwarding, SidecarJwtProvider
from raftstate.state.config_entries import StoredEntries
from tests.support.api.http_api import serving
from tests.support.gateways.config_stream import streaming
from tests.support.gateways.ingress import Entries, EntrySource
from tests.support.state.large_entries import batch_of, entry
from tests.support.state.log import Log
from tests.support.timing.work import counted

USER = ("x-user",)
WEB = {"Name": "web", "Port": 8080, "Protocol": "http"}


def provider(header: str) -> dict[str, Any]:
    keys = {"Remote": {"URI": "http://127.0.0.1:1/keys"}}
    return {"Issuer": "login", "JSONWebKeySet": keys, "Forwarding": {"HeaderName": header}}


def jwt(name: str) -> dict[str, Any]:
    return {"JWT": {"Providers": [{"Name": name}]}}


def route(service: str, requires: str = "", gateway: str = "front", **more: Any) -> dict[str, Any]:
    rule = {"Services": [{"Name": service}], **({"Filters": jwt(requires)} if requires else {})}
    return {"Parents": [{"Name": gateway}], "Rules": [rule], **more}


BASE: Entries = {
    ("proxy-defaults", "global"): {"Config": {"protocol": "http"}},
    ("jwt-provider", "login"): provider("X_User"),
    ("jwt-provider", "staff"): provider("X-Staff"),
    ("api-gateway", "front"): {"Listeners": [WEB]},
}
COMPILER = TrustCompiler()
"""Shared by the tests, so that its cache meets many changes."""


def compiled(entries: Entries) -> tuple[dict[str, tuple[str, ...]], dict[str, TrustRow]]:
    source = EntrySource(BASE | entries)
    everyone, *services = rows = COMPILER.rows(source, "dc1")
    assert rows == TrustCompiler().rows(source, "dc1")
    return {one.name: one.claim_headers for one in everyone.gateways}, {one.service: one for one in services}


def test_a_gateway_may_send_only_the_claim_headers_that_it_removes() -> None:
    gateways, services = compiled(
        {
            ("api-gateway", "other"): {"Listeners": [WEB | {"Hostname": "a.example"}]},
            ("ingress-gateway", "older"): {"Listeners": []},
            ("http-route", "shop"): route("shop", "login"),
            ("http-route", "open"): route("blog"),
            ("http-route", "unattached"): route("shop", "staff", "other", Hostnames=["b.example"]),
        }
    )
    assert gateways == {"front": USER, "other": (), "older": ()}
    assert services == {"shop": TrustRow("shop", claim_headers=USER)}


@pytest.mark.parametrize(("policy", "own"), [("Default", USER), ("Override", ("x-staff",))])
def test_a_listeners_requirement_counts_where_it_applies(policy: str, own: tuple[str, ...]) -> None:
    routes = {("http-route", "shop"): route("shop", "login"), ("http-route", "blog"): route("blog")}
    _, services = compiled({("api-gateway", "front"): {"Listeners": [WEB | {policy: jwt("staff")}]}, **routes})
    assert (services["shop"].claim_headers, services["blog"].claim_headers) == (own, ("x-staff",))


def test_services_behind_routers_splitters_and_resolvers_are_protected() -> None:
    to_cart = {"Match": {"HTTP": {"PathPrefix": "/cart"}}, "Destination": {"Service": "cart"}}
    _, services = compiled(
        {
            ("http-route", "shop"): route("shop", "login"),
            ("service-router", "shop"): {"Routes": [to_cart]},
            ("service-splitter", "cart"): {"Splits": [{"Weight": 50}, {"Weight": 50, "Service": "next"}]},
            ("service-resolver", "next"): {"Failover": {"*": {"Service": "spare"}}},
        }
    )
    assert {name: row.claim_headers for name, row in services.items()} == dict.fromkeys(
        ("shop", "cart", "next", "spare"), USER
    )


def test_the_cost_of_a_route_change_does_not_depend_on_the_other_routes() -> None:
    def cost(count: int) -> int:
        source = EntrySource(BASE | {("http-route", f"r{n}"): route(f"s{n}", "login") for n in range(count)})
        compiler = TrustCompiler()
        before = compiler.rows(source, "dc1")
        source.entries |= EntrySource({("http-route", "r0"): route("s0", "login", Hostnames=["a.example"])}).entries
        with counted() as work:
            assert compiler.rows(source, "dc1") is before
        return work.calls

    assert cost(100) == cost(10)


def test_routing_entries_are_watched_only_while_a_row_depends_on_them() -> None:
    log = Log()
    redirect = entry("service-resolver", "shop", Redirect={"Service": "next"})
    tcp = entry("ingress-gateway", "older", Listeners=[{"Port": 1, "Services": [{"Name": "db"}]}])

    def after(*bodies: dict[str, Any]) -> tuple[bool, set[str]]:
        log.do(batch_of(bodies))
        result = log.ask("gateway.trust")
        assert result.value == TrustCompiler().rows(StoredEntries(log.machine.store), "dc1")
        return ("config-kind", "service-resolver") in result.watch, {row.service for row in result.value[1:]}

    base = [entry(kind, name, **fields) for (kind, name), fields in BASE.items()]
    assert after(*base, entry("http-route", "shop", **route("shop")), redirect) == (False, set())
    assert after(entry("http-route", "shop", **route("shop", "login"))) == (True, {"shop", "next"})
    assert after(entry("http-route", "shop", **route("shop"))) == (False, set())
    assert after(redirect | {"Redirect": {"Service": "last"}}) == (False, set())
    assert after(entry("http-route", "shop", **route("shop", "login"))) == (True, {"shop", "last"})
    assert after(
        entry("http-route", "shop", **route("shop")), entry("service-defaults", "db", Protocol="tcp"), tcp
    ) == (True, {"db"})
    assert after(tcp | {"Listeners": []}) == (False, set())
    assert after(entry("service-defaults", "blog", TrustForwardedFor=["edge"])) == (False, {"blog"})
    assert after(entry("service-defaults", "blog")) == (False, set())


def test_each_external_service_has_its_own_claim_headers() -> None:
    gateways = (TrustedGateway("front", USER),)
    trust = CallerTrust(gateways, external={"crm": CallerTrust(gateways, USER)})
    providers = (SidecarJwtProvider("staff", forwarding=JwtForwarding("X-Staff")),)
    gateway = Configuration()
    gateway.apply(SidecarUpdate(1, trust=trust, jwt_providers=providers))
    found = {}
    for name, protocol in (("CRM", "http"), ("db", "tcp")):
        config = ExternalServiceConfiguration()
        config.update_from(gateway, ExternalService(name=name, protocol=protocol))
        assert (config.trust or CallerTrust()).gateways == gateways
        found[name] = config.claim_headers
    assert found == {"CRM": {b"x-user", b"x-staff"}, "db": set()}


async def test_a_sidecar_follows_changes_and_distrusts_a_gateway_that_forwards_tcp_to_it(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, streaming(node, "") as stream:
        await stream.until(lambda: stream.known.intentions is not None)
        assert stream.known.trust == CallerTrust()
        entries = {key: body for key, body in BASE.items() if key[0] != "proxy-defaults"}
        await stream.write(*(entry(*key, **body) for key, body in entries.items()))
        await stream.write(entry("http-route", "shop", **route("shop", "login")))
        await stream.until(lambda: stream.known.trust == CallerTrust((TrustedGateway("front", USER),)))
        await stream.write(entry("http-route", "shop", **route("edge", "login")))
        await stream.until(lambda: stream.known.trust == CallerTrust((TrustedGateway("front", USER),), USER))
        await stream.write(
            entry("api-gateway", "front", Listeners=[WEB, {"Name": "raw", "Port": 8081, "Protocol": "tcp"}]),
            entry("tcp-route", "raw", Parents=[{"Name": "front"}], Services=[{"Name": "edge"}]),
        )
        await stream.until(lambda: stream.known.trust == CallerTrust((), USER))


async def test_a_gateway_strips_the_headers_that_it_is_trusted_with_even_without_their_provider(
    tmp_path: Path,
) -> None:
    """A gateway that starts from an incomplete cache may lack a provider, or the routes that name it."""
    async with serving(tmp_path) as node, streaming(node, "api-gateway") as stream:
        await stream.write(
            *(entry(*key, **body) for key, body in BASE.items() if key[0] != "api-gateway"),
            entry("api-gateway", "edge", Listeners=[WEB]),
            entry("http-route", "shop", **route("shop", "login", "edge")),
        )
        trusted = (TrustedGateway("edge", USER),)
        await stream.until(lambda: (stream.known.trust or CallerTrust()).gateways == trusted)
        gateway = Configuration()
        gateway.apply(SidecarUpdate(1, trust=stream.known.trust))
        assert gateway.claim_headers == {b"x-user"}


async def test_a_terminating_gateway_gets_the_trust_of_its_services(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, streaming(node, "terminating-gateway") as stream:
        await stream.write(
            *(entry(*key, **body) for key, body in BASE.items()),
            entry("http-route", "crm", **route("crm", "login")),
            entry("terminating-gateway", "edge", Services=[{"Name": "crm"}, {"Name": "db"}]),
        )
        gateways = (TrustedGateway("front", USER),)
        expected = CallerTrust(gateways, external={"crm": CallerTrust(gateways, USER)})
        await stream.until(lambda: stream.known.trust == expected)


async def test_a_service_trusts_the_forwarded_for_of_the_callers_that_it_names(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, streaming(node, "terminating-gateway") as stream:
        await stream.write(
            *(entry(*key, **body) for key, body in BASE.items()),
            entry("service-defaults", "crm", TrustForwardedFor=["Nginx", "front"]),
            entry("http-route", "shop", **route("crm", "login")),
            entry("terminating-gateway", "edge", Services=[{"Name": "crm"}, {"Name": "erp"}]),
        )
        gateway = TrustedGateway("front", USER)
        expected = CallerTrust((gateway,), external={"crm": CallerTrust((gateway, TrustedGateway("nginx")), USER)})
        await stream.until(lambda: stream.known.trust == expected)
