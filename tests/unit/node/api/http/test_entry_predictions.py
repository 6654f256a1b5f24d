"""``/v1/mesh/simulate`` judges the entries that change where calls arrive, or how permissions see them."""

import asyncio
import json
from pathlib import Path

import pytest

from cli.main import main
from node.observability.traffic.entry_changes import EntryChange
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import serving
from tests.support.traffic.entry_predictions import (
    PROVIDER,
    STORED,
    Entry,
    defaults,
    destination,
    effects_of,
    ingress,
    links,
    listeners,
    normalization,
    prepare,
    resolver,
    route,
    router,
    rule,
    splitter,
)

CASES: list[tuple[list[Entry], set[str]]] = [
    (STORED[:8], set()),
    ([router("/orders/", PrefixRewrite="/v2/orders/")], {"api"}),
    ([router("/orders/", PrefixRewrite="/v3/orders/")], set()),
    ([router("/orders/", NumRetries=2)], set()),
    ([router("/orders/", Service="closed")], {"api"}),
    ([router("/orders/", Service="open")], set()),
    ([router("/unused/", Service="closed")], set()),
    ([router("/old/", "shop")], {"shop"}),
    ([router("/old/", "shop", PrefixRewrite="/new/", NumRetries=2)], set()),
    ([splitter("closed")], {"api"}),
    ([splitter("open")], set()),
    ([splitter("closed"), defaults("closed", "http", Meta={"lictor-intentions": "audit"})], set()),
    ([resolver(Redirect={"Service": "closed"})], {"api"}),
    ([resolver(Failover={"*": {"Service": "closed"}})], {"api"}),
    ([resolver(Failover={"*": {"Targets": [{"Peer": "other"}]}})], {"api"}),
    ([resolver(ConnectTimeout="8s")], set()),
    ([defaults("etcd", "http")], {"etcd"}),
    ([defaults("etcd", "http2")], set()),
    ([defaults("api", "tcp")], {"api"}),
    ([defaults("cache", "http")], {"cache"}),
    ([normalization(MergeSlashes=True)], {"api", "shop", "account"}),
    ([PROVIDER | {"Issuer": "other"}], {"account"}),
    ([PROVIDER | {"Audiences": ["a", "b"]}], set()),
    ([PROVIDER | {"Name": "unused"}], set()),
]
GATEWAY = {"Kind": "api-gateway", "Name": "web", "Listeners": [{"Name": "http", "Port": 80, "Protocol": "http"}]}
ORDERS = rule("/api/", "api", URLRewrite={"Path": "/orders/"})
SHOP = rule("/old/", "shop")
FIRST_LISTENER = [{"Name": "web", "SectionName": "l0"}]
GATEWAY_CASES: list[tuple[list[Entry], set[str]]] = [
    ([route(SHOP, ORDERS)], set()),
    ([route(rule("/api/", "api", URLRewrite={"Path": "/v2/"}), SHOP)], {"api"}),
    ([route(rule("/api/", "api", URLRewrite={"Path": "/v3/"}), SHOP)], set()),
    ([route(rule("/api/", "api", URLRewrite={"Path": {"ReplaceFullPath": "/v2"}}), SHOP)], {"api"}),
    ([route(rule("/api/", "api"), SHOP)], {"api"}),
    ([route(rule("/api/", "closed"), SHOP)], {"api"}),
    ([route(rule("/api/", "open"), SHOP)], set()),
    ([route(ORDERS, rule("/old/", "shop", URLRewrite={"Path": "/other/"}))], {"shop"}),
    ([route(ORDERS, rule("/old/", "shop", RetryFilter={"NumRetries": 2, "RetryOnStatusCodes": [503]}))], set()),
    ([route(ORDERS)], {"shop"}),
    ([route(ORDERS, rule("/", "shop"))], set()),
    ([route(ORDERS, SHOP, Hostnames=["shop.example"])], {"api", "shop"}),
    ([route(rule("/", "closed"), rule("/unused/", "closed"), name="more")], set()),
    ([route(rule("/api/7", "closed"), name="more")], {"api"}),
    ([GATEWAY | {"Listeners": [{"Name": "tcp", "Port": 80, "Protocol": "tcp"}]}], {"api", "shop"}),
    ([listeners("", "a.example")], set()),
    ([listeners("", "a.example"), route(ORDERS, SHOP, Parents=FIRST_LISTENER)], {"api", "shop"}),
    ([route(rule("/old/", "closed"), ORDERS, SHOP)], {"shop"}),
    ([route(ORDERS, SHOP, rule("/old/", "closed"))], set()),
    ([route(ORDERS, SHOP, rule("/old/cart", "") | {"Services": []})], {"shop"}),
    ([route(ORDERS, SHOP, rule("/unused/", "") | {"Services": []})], set()),
    ([links("etcd")], {"cache"}),
    ([links("*")], set()),
    ([links("cache", "etcd", "more")], set()),
    ([defaults("cache", "tcp")], {"cache"}),
    ([destination("b.example")], {"cache"}),
    ([destination("a.example", "b.example")], set()),
]
HOST_ROUTES = [
    route(rule("/", "open"), Parents=FIRST_LISTENER),
    route(ORDERS, SHOP, rule("/old/", "closed"), name="a", Hostnames=["a.example"]),
    route(rule("/", "closed"), name="b", Hostnames=["b.example"]),
]
HOST_CASES: list[tuple[list[Entry], set[str]]] = [
    ([route(ORDERS, name="a", Hostnames=["a.example"])], {"shop"}),
    ([route(ORDERS, rule("/old/", "closed"), SHOP, name="a", Hostnames=["a.example"])], {"shop"}),
    ([route(rule("/", "closed", URLRewrite={"Path": "/x/"}), name="b", Hostnames=["b.example"])], set()),
]
STAR_CASES: list[tuple[list[Entry], set[str]]] = [
    ([listeners("")], set()),
    ([listeners("*", "a.example")], {"api", "shop"}),
]
# The paths of the calls to etcd are not recorded.
ETCD = rule("/kv/", "etcd")
UNRECORDED_CASES: list[tuple[list[Entry], set[str]]] = [
    ([route(ETCD, rule("/kv/admin", "closed"), rule("/new/", "closed"))], set()),
    ([route(ETCD, rule("/kv/admin", "closed", URLRewrite={"Path": "/x"}))], set()),
    ([route(rule("/k", "etcd"), rule("/kv/admin", "closed"))], set()),
    ([route(ETCD, rule("/kv/a", "closed"))], {"etcd"}),
    ([route(rule("/kv/v3/", "etcd"), rule("/kv/admin", "closed"))], {"etcd"}),
]
FRONT = {"Kind": "service-resolver", "Name": "front", "Redirect": {"Service": "api"}}
WILDCARD_CASES: list[tuple[list[Entry], set[str]]] = [
    ([ingress("*", MaxConnections=30_000)], set()),
    ([ingress("api")], {"api", "shop", "account"}),
    ([ingress("*", "grpc")], {"api", "shop", "account"}),
]
WILDCARD_PROTOCOL_CASES: list[tuple[list[Entry], set[str]]] = [
    ([defaults("cache", "http2")], {"cache"}),
    ([defaults("unused", "http")], set()),
    ([defaults("open", "grpc")], set()),
]
INGRESS_CASES: list[tuple[list[Entry], set[str]]] = [
    ([ingress("*")], set()),
    ([ingress("*", "grpc")], {"api"}),
    ([ingress("open")], {"api"}),
    ([ingress("api", MaxConnections=30_000)], set()),
]


@pytest.mark.parametrize(
    ("stored", "cases"),
    [
        ([], CASES),
        ([GATEWAY, route(ORDERS, SHOP), destination("a.example"), links("cache", "etcd")], GATEWAY_CASES),
        ([listeners("", "a.example"), *HOST_ROUTES], HOST_CASES),
        ([GATEWAY, route(ETCD, rule("/kv/admin", "closed"))], UNRECORDED_CASES),
        ([ingress("api")], INGRESS_CASES),
        ([defaults("front", "http"), FRONT, ingress("*")], WILDCARD_CASES),
        ([listeners("*"), route(ORDERS, SHOP, Parents=FIRST_LISTENER)], STAR_CASES),
        ([defaults("cache", "http"), ingress("*")], WILDCARD_PROTOCOL_CASES),
    ],
    ids=["sidecars", "gateways", "hostnames", "unrecorded", "ingress", "wildcard", "star", "wildcard protocol"],
)
async def test_an_entry_is_in_doubt_only_if_it_can_lead_to_a_denial(
    tmp_path: Path, stored: list[Entry], cases: list[tuple[list[Entry], set[str]]]
) -> None:
    async with serving(tmp_path) as node:
        await prepare(node, *stored)
        found = [(entries, {row["Destination"] for row in await effects_of(node, *entries)}) for entries, _ in cases]
        assert [case for case in found if case not in cases] == []


async def test_the_gate_fails_for_a_router_and_names_what_it_does_not_judge(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cli.commands.intentions.prediction.REPORTS_S", 0.0)
    file = tmp_path / "mesh.json"
    gateway = ingress("open") | {"Name": "edge"}
    entries = [*STORED, router("/orders/", PrefixRewrite="/v2/orders/"), gateway, resolver(ConnectTimeout="3s")]
    file.write_text(json.dumps({"ConfigEntries": entries, "KV": {"color": "red"}}))
    async with serving(tmp_path) as node:
        await prepare(node)
        words = ["intentions", "simulate", "-detailed-exitcode", f"-http-addr={node.url}", str(file)]
        assert await asyncio.to_thread(main, words) == 2
    out, err = capsys.readouterr()
    assert "may send it to api as /v2/orders/" in out
    assert "service-resolver api: ConnectTimeout changes from unset to 3s" in out
    assert "edge" not in out, "a new gateway has no calls"
    assert "not judged: key color." in err


async def test_the_gate_fails_for_a_file_with_only_a_route(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cli.commands.intentions.prediction.REPORTS_S", 0.0)
    file = tmp_path / "route.json"
    file.write_text(json.dumps(route(rule("/api/", "api", URLRewrite={"Path": "/v2/"}))))
    async with serving(tmp_path) as node:
        await prepare(node, GATEWAY, route(ORDERS))
        words = ["intentions", "simulate", "-detailed-exitcode", f"-http-addr={node.url}", str(file)]
        assert await asyncio.to_thread(main, words) == 2
    assert "may send it to api as /v2/7" in capsys.readouterr().out


async def test_a_token_that_cannot_read_the_stored_routes_gets_no_all_clear(tmp_path: Path) -> None:
    services = 'service_prefix "" { policy = "read" }'
    async with guarded(tmp_path) as node:
        for entry in defaults("api", "http"), GATEWAY, route(ORDERS):
            assert (await ask(node, "PUT", "/v1/config", ROOT, json=entry))[0] == 200
        for rules, is_hidden in (services, True), ('mesh = "read"', True), (f'{services}\nmesh = "read"', False):
            token = await token_with(node.backend, rules)
            body = {"ConfigEntries": [route(rule("/api/", "api"))]}
            status, text, _ = await ask(node, "PUT", "/v1/mesh/simulate", token, json=body)
            assert (status, "cannot read the entries of web" in text) == (200, is_hidden)


def test_a_service_is_judged_only_for_the_targets_of_its_own_plans() -> None:
    """Otherwise a change of many resolvers would judge each service for the callers of all."""
    after = {("service-resolver", name): {"Redirect": {"Service": f"new-{name}"}} for name in ("api", "shop")}
    change = EntryChange({}, after, "dc1")
    for service in change.routed:
        change.compare_plans(service)
    assert [change.new_targets(name) for name in ("api", "other")] == [{"api", "new-api"}, {"other"}]
    assert len(change.digests_for("web", "api")) == 1
