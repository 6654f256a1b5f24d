"""A changed field is harmless, judged, or ``depends`` for the calls in its scope."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import serving
from tests.support.gateways.ingress import certificate_for
from tests.support.traffic.entry_predictions import (
    CALLS,
    PROVIDER,
    Entry,
    defaults,
    destination,
    effects_of,
    ingress,
    links,
    normalization,
    prepare,
    register,
    resolver,
    route,
    router,
    rule,
    splitter,
)

Cases = list[tuple[list[Entry], set[str]]]
ALL = set(CALLS)
NONE: set[str] = set()
API = {"api"}
JWT = {"Providers": [{"Name": "login"}]}
AUTHZ = {"Name": "builtin/ext-authz", "Arguments": {"Config": {"GrpcService": {"Target": {"URI": "127.0.0.1:9"}}}}}


def entry(kind: str, name: str, **fields: Any) -> Entry:
    return {"Kind": kind, "Name": name, **fields}


def everyone(**fields: Any) -> Entry:
    return entry("proxy-defaults", "global", **fields)


def upstreams(**fields: Any) -> Entry:
    return entry("service-defaults", "web", UpstreamConfig=fields)


def limits(rate: float, name: str = "api", **fields: Any) -> Entry:
    return entry("request-limits", name, Limits=[{"RequestsPerSecond": rate, **fields}])


def faults(until: str = "1h", **fields: Any) -> Entry:
    return entry("request-tests", "api", Until=until, **fields)


def subsets(*versions: int, **fields: Any) -> Entry:
    return resolver(Subsets={f"v{n}": {"Filter": f"Service.Meta.version == {n}"} for n in versions}, **fields)


def canary(**weights: int) -> Entry:
    splits = [{"Weight": weight, "ServiceSubset": name} for name, weight in weights.items()]
    return entry("service-splitter", "api", Splits=splits)


def routes(*items: Entry) -> Entry:
    return entry("service-router", "api", Routes=[item["Routes"][0] for item in items])


def gateway(*more: Entry, top: Entry | None = None, **listener: Any) -> Entry:
    return entry("api-gateway", "web", Listeners=[{"Name": "a", "Port": 80, **listener}, *more], **top or {})


def inline_certificate(name: str, host: str) -> Entry:
    made = certificate_for(host)
    return entry("inline-certificate", name, Certificate=made.certificate, PrivateKey=made.private_key)


FROM_NOTHING: Cases = [
    ([everyone(Config={"protocol": "http"})], {"cache"}),
    ([everyone(Config={"protocol": "tcp"})], NONE),
    ([everyone(Config={"protocol": "http"}), defaults("cache", "tcp")], NONE),
    ([everyone(Config={"local_request_timeout_ms": 5})], ALL),
    ([everyone(Config={"unknown_key": 5})], ALL),
    ([everyone(Config={"envoy_tracing_json": "{}"}, AccessLogs={"Enabled": True})], NONE),
    ([everyone(Mode="direct", MutualTLSMode="strict", Meta={"lictor-intentions": "record"})], NONE),
    ([defaults("api", "http", LocalConnectTimeoutMs=6000)], NONE),
    ([defaults("api", "http", LocalConnectTimeoutMs=4000)], API),
    ([defaults("api", "http", EnvoyExtensions=[AUTHZ])], API),
    ([defaults("open", "tcp", LocalRequestTimeoutMs=1, MaxInboundConnections=1)], NONE),
    ([defaults("web", "http", LocalRequestTimeoutMs=1)], NONE),
    ([upstreams(Defaults={"Limits": {"MaxConnections": 1}})], ALL),
    ([upstreams(Defaults={"Limits": {"MaxConcurrentRequests": 0}})], ALL),
    ([upstreams(Defaults={"Limits": {"MaxPendingRequests": 5000}})], NONE),
    ([upstreams(Overrides=[{"Name": "api", "ConnectTimeoutMs": 1}])], API),
    ([upstreams(Overrides=[{"Name": "api", "Protocol": "http"}])], NONE),
    ([upstreams(Overrides=[{"Name": "cache", "Protocol": "http"}])], {"cache"}),
    ([upstreams(Overrides=[{"Name": "api", "Peer": "eu", "ConnectTimeoutMs": 1}])], {"api in peer eu"}),
    ([upstreams(Defaults={"ConnectTimeoutMs": 1}) | {"Name": "idle"}], NONE),
    ([router("/orders/", RequestTimeout="1us")], API),
    ([router("/unused/", RequestTimeout="1us")], NONE),
    ([router("/orders/", RequestHeaders={"Set": {"x-team": "a"}}, ResponseHeaders={"Remove": ["server"]})], NONE),
    ([router("/orders/", RequestHeaders={"Remove": ["x-key"]})], API),
    ([router("/orders/", ResponseHeaders={"Set": {"content-encoding": "gzip"}})], API),
    ([router("/orders/", ResponseHeaders={"Remove": ["Set-Cookie"]})], API),
    ([router("/orders/", ResponseHeaders={"Set": {"access-control-allow-origin": "a.example"}})], API),
    ([resolver(RequestTimeout="1s")], API),
    ([resolver(LoadBalancer={"Policy": "random"})], NONE),
    ([splitter("open")], NONE),
    ([splitter("open"), defaults("open", "http", EnvoyExtensions=[AUTHZ])], API),
    ([splitter("open"), limits(1, "open")], API),
    ([resolver(Failover={"*": {"Service": "open"}})], NONE),
    ([resolver(Redirect={"Datacenter": "dc2"})], API),
    ([subsets(1, 2, DefaultSubset="v2")], NONE),
    ([subsets(1, 3, DefaultSubset="v3")], API),
    ([subsets(1, 3)], API),
    ([limits(1000)], API),
    ([faults(Faults=[{"Status": 500}])], API),
    ([faults(Mirrors=[{"Service": "open"}])], NONE),
    ([normalization(HeadersWithUnderscoresAction="REJECT_REQUEST")], ALL),
    ([normalization(HeadersWithUnderscoresAction="ALLOW")], NONE),
    ([entry("mesh", "mesh", DrainTimeout="10m")], NONE),
    ([entry("mesh", "mesh", DrainTimeout="0s")], ALL),
    ([links("api")], API),
    ([inline_certificate("unused", "a.example")], NONE),
    ([entry("exported-services", "default", Services=[{"Name": "*", "Consumers": [{"Peer": "eu"}]}])], NONE),
]
SLOW = router("/orders/", RequestTimeout="60s")
PER_INSTANCE = {"InstanceLevel": {"RequestsPerSecond": 100}}
METRICS = {"Path": "/metrics", "LocalPathPort": 80, "ListenerPort": 21500}
READY = {"Path": "/ready", "LocalPathPort": 80, "ListenerPort": 21501}
STRICT = [
    everyone(Config={"protocol": "http", "local_request_timeout_ms": 1000}),
    defaults("api", "http", LocalRequestTimeoutMs=5000, RateLimits=PER_INSTANCE),
    upstreams(
        Defaults={"Limits": {"MaxConnections": 10}}, Overrides=[{"Name": "api", "Limits": {"MaxConnections": 99}}]
    ),
    resolver(RequestTimeout="10s"),
    routes(SLOW, router("/", RequestTimeout="1s")),
    limits(100),
    faults(Faults=[{"Status": 500, "Percent": 1}]),
    defaults("account", "http", Expose={"Paths": [METRICS]}),
    destination("a.example"),
    links("cache"),
]
FROM_STRICT: Cases = [
    ([defaults("api", "", LocalRequestTimeoutMs=9000)], NONE),
    ([defaults("api", "http", RateLimits=PER_INSTANCE)], API),
    (
        [defaults("api", "http", LocalRequestTimeoutMs=5000, RateLimits={"InstanceLevel": {"RequestsPerSecond": 9}})],
        API,
    ),
    ([defaults("shop", "http", LocalRequestTimeoutMs=1000)], NONE),
    ([everyone(Config={"protocol": "http", "local_request_timeout_ms": 500})], ALL - API),
    ([everyone(Config={"protocol": "http"})], NONE),
    ([defaults("account", "http", Expose={"Paths": [METRICS, READY], "Checks": True})], NONE),
    ([defaults("account", "http", Expose={"Paths": [READY]})], {"account"}),
    ([upstreams()], NONE),
    ([upstreams(Defaults={"Limits": {"MaxConnections": 10}})], API),
    ([resolver()], NONE),
    ([routes(router("/orders/", RequestTimeout="-1s"))], NONE),
    ([routes(router("/orders/"))], API),
    ([routes(router("/", RequestTimeout="1s"), SLOW)], API),
    ([routes(router("/", RequestTimeout="1s"))], API),
    ([routes(router("/new/", RequestTimeout="1ms"), SLOW)], NONE),
    ([limits(200)], NONE),
    ([limits(200, RequestsMaxBurst=5)], API),
    ([limits(200, Per="caller")], API),
    ([faults("1m", Faults=[{"Status": 500, "Percent": 1}])], NONE),
    ([faults("9h", Faults=[{"Status": 500, "Percent": 1}])], API),
    ([links() | {"Services": [{"Name": "cache", "CAFile": "/ca.pem"}]}], {"cache"}),
    ([links() | {"Services": [{"Name": "*", "SNI": "a.example"}]}], {"cache"}),
    ([links("other"), links("cache") | {"Name": "second"}], {"cache"}),
]
FRONT = [defaults("front", "http"), entry("service-resolver", "front", Redirect={"Service": "api"})]
CANARY = [subsets(1, 2, 3, DefaultSubset="v1"), canary(v1=80, v2=10, v3=10), *FRONT]
FROM_CANARY: Cases = [
    ([canary(v1=40, v2=50, v3=10)], NONE),
    ([canary(v1=40, v2=10, v3=50)], API),
    ([canary(v1=100)], NONE),
    ([upstreams(Overrides=[{"Name": "front", "ConnectTimeoutMs": 1}])], API),
    ([subsets(1, 2, 3, DefaultSubset="v1", Failover={"v1": {"Service": "account"}})], API),
]
ORDERS = rule("/orders/", "api")
TLS = {"Certificates": [{"Kind": "inline-certificate", "Name": "site"}]}
ADMIN = rule("/admin/", "api", JWT=JWT)
REDIRECT = {"Services": [], "Filters": {"RequestRedirect": {"Scheme": "https"}}}
GATEWAY = [inline_certificate("site", "a.example"), gateway(TLS=TLS), route(ORDERS, ADMIN)]
FROM_GATEWAY: Cases = [
    ([route(rule("/orders/", "api", JWT=JWT), ADMIN)], API),
    ([route(rule("/orders/", "api", ForwardAuth={"Service": "open"}), ADMIN)], API),
    ([route(rule("/orders/", "api", ClientAddresses={"Allow": ["10.0.0.0/8"]}), ADMIN)], API),
    ([route(rule("/orders/", "api", TimeoutFilter={"RequestTimeout": "1us"}), ADMIN)], API),
    ([route(rule("/orders/", "api", Compression={"MinSize": 9}, RetryFilter={"NumRetries": 2}), ADMIN)], NONE),
    ([route(ORDERS, rule("/admin/", "api"))], NONE),
    ([route(rule("/", "api", JWT=JWT))], API),
    ([route(rule("/orders/7", "api", JWT=JWT), name="more")], API),
    ([route(rule("/orders/8", "api", JWT=JWT), rule("/new/", "missing", JWT=JWT), name="more")], NONE),
    ([route(rule("/orders/7", "") | REDIRECT, name="more")], API),
    ([route(rule("/new/", "") | REDIRECT, name="more")], NONE),
    ([route(rule("/new/", "") | {"Services": [{"Name": "api", "Limits": {"MaxConnections": 1}}]}, name="more")], API),
    ([route(ORDERS | {"Services": [{"Name": "api", "Weight": 9}, {"Name": "open"}]}, ADMIN)], NONE),
    ([route(ORDERS | {"Services": [{"Name": "api", "Port": "admin"}]}, ADMIN)], API),
    ([route(rule("/orders/", "open"), ADMIN), defaults("open", "")], API),
    ([gateway(TLS=TLS, Default={"JWT": JWT})], API),
    ([gateway(TLS=TLS, Default={"JWT": JWT}), route(rule("/orders/", "api", SkipDefaultJWT=True), ADMIN)], NONE),
    ([gateway()], API),
    ([gateway(TLS=TLS | {"MinVersion": "TLSv1_3"})], API),
    ([gateway({"Name": "b", "Port": 81, "Default": {"JWT": JWT}}, TLS=TLS)], NONE),
    ([gateway(TLS=TLS, top={"Defaults": {"MaxConnections": 1}})], API),
    ([inline_certificate("site", "b.example")], ALL),
    ([PROVIDER | {"Issuer": "other"}], ALL),
    ([limits(1, "web")], ALL),
]
REST = rule("/", "api")
EXACT = {"Matches": [{"Path": {"Match": "exact", "Value": "/orders/7"}}], "Services": [{"Name": "api"}]}
CLOSED = {"Services": []}
BESIDE_ALIASES = [gateway(), route(REST, ADMIN)]
FROM_ALIASES: Cases = [
    ([route(REST, ADMIN, rule("/Orders/", "api", JWT=JWT))], API),
    ([route(REST, ADMIN, rule("/orders/7/", "api", ForwardAuth={"Service": "open"}))], API),
    ([route(REST, ADMIN, rule("/Orders/", "") | CLOSED)], API),
    ([route(REST, ADMIN, rule("/Orders/", "open", JWT=JWT))], NONE),
    ([route(REST, ADMIN, rule("/Orders/", "api"))], NONE),
    ([route(REST, ADMIN, rule("/Orders/", "api", JWT=JWT), EXACT)], NONE),
    ([route(REST, ADMIN, rule("/Other/", "api", JWT=JWT))], NONE),
    ([gateway(Default={"JWT": JWT}), route(rule("/", "api", SkipDefaultJWT=True), rule("/Orders/", "api"))], API),
]
PROTECTED = rule("/Orders/", "api", JWT=JWT)
FROM_EXCEPTION: Cases = [([route(REST, PROTECTED)], API), ([route(REST, PROTECTED, EXACT, ADMIN)], NONE)]
FROM_PROTECTED: Cases = [
    ([route(REST, ADMIN, PROTECTED)], NONE),
    ([route(REST, rule("/Orders/", "api"))], NONE),
    ([route(REST, rule("/Orders/", "api", JWT=JWT, ClientAddresses={"Allow": ["10.0.0.0/8"]}))], API),
]
FROM_INGRESS: Cases = [
    ([ingress("api", MaxConnections=1)], API),
    ([ingress("api") | {"TLS": {"Enabled": True}}], API),
    ([ingress("api", RequestHeaders={"Add": {"x-team": "a"}})], NONE),
]


@pytest.mark.parametrize(
    ("stored", "cases"),
    [
        ([], FROM_NOTHING),
        (STRICT, FROM_STRICT),
        (CANARY, FROM_CANARY),
        (GATEWAY, FROM_GATEWAY),
        (BESIDE_ALIASES, FROM_ALIASES),
        ([gateway(), route(REST, PROTECTED, EXACT)], FROM_EXCEPTION),
        ([gateway(), route(REST, PROTECTED)], FROM_PROTECTED),
        ([ingress("api")], FROM_INGRESS),
    ],
    ids=["nothing", "strict", "canary", "gateway", "aliases", "exception", "protected", "ingress"],
)
@pytest.mark.slow
async def test_a_field_is_in_doubt_for_the_calls_in_its_scope(
    tmp_path: Path, stored: list[Entry], cases: Cases
) -> None:
    async with serving(tmp_path) as node:
        await register(node, "api", "1")
        await register(node, "api", "2")
        await prepare(node, *stored)
        wrong = []
        for entries, expected in cases:
            effects = await effects_of(node, *entries)
            assert all(row["ID"] for row in effects), effects
            if {row["Destination"] for row in effects} != expected:
                wrong.append(f"{entries}: {[(row['Destination'], row['Reason']) for row in effects]}")
        assert not wrong, "\n".join(wrong)


async def test_a_misspelled_target_is_named(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await prepare(node, everyone(Config={"protocol": "http"}))
        reasons = [row["Reason"] for row in await effects_of(node, splitter("apj"), Default="allow")]
    assert any(reason.startswith("service-splitter api: apj has no healthy instance") for reason in reasons)


async def test_deleting_an_entry_is_compared_like_writing_its_defaults(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await prepare(node, resolver(ConnectTimeout="30s"), limits(1), faults(Faults=[{"Status": 500}]))
        for kind, is_in_doubt in ("service-resolver", True), ("request-limits", False), ("request-tests", False):
            assert bool(await effects_of(node, DeleteConfigEntries=[entry(kind, "api")])) == is_in_doubt


async def test_calls_that_lictor_cannot_see_are_in_scope(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "native", "Port": 1, "Connect": {"Native": True}})
        permissive = entry("service-defaults", "open", MutualTLSMode="permissive")
        await prepare(node, entry("mesh", "mesh", AllowEnablingPermissiveMutualTLS=True), permissive)
        for change in entry("service-defaults", "native", LocalConnectTimeoutMs=1), entry("service-defaults", "open"):
            (row,) = await effects_of(node, change)
            assert (row["Source"], row["Destination"], bool(row["ID"])) == ("*", change["Name"], True)


async def test_an_id_follows_the_change_and_not_the_calls_or_other_entries(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await prepare(node)

        async def id_of(*entries: Entry) -> str:
            (row,) = (row for row in await effects_of(node, *entries) if row["Destination"] == "api")
            return str(row["ID"])

        first = await id_of(limits(5))
        assert first == await id_of(limits(5), limits(1, "shop"), resolver(ConnectTimeout="9s"))
        assert first != await id_of(limits(6))
        assert await id_of(faults("1h", Faults=[{"Status": 500}])) == await id_of(
            faults("2h", Faults=[{"Status": 500}])
        )
        assert await id_of(router("/orders/", Service="closed")) != await id_of(router("/ord", Service="closed"))
        await node.put("/v1/config", limits(50))
        assert first != await id_of(limits(5))


async def test_what_a_token_cannot_read_has_no_id(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        assert (await ask(node, "PUT", "/v1/config", ROOT, json=resolver(ConnectTimeout="60s")))[0] == 200
        token = await token_with(node.backend, 'service "web" { policy = "read" }')
        body = {"ConfigEntries": [resolver(ConnectTimeout="9s")]}
        _, text, _ = await ask(node, "PUT", "/v1/mesh/simulate", token, json=body)
    assert "cannot read the stored service-resolver api" in text
    assert text.count('"ID":""') == text.count('"ID":')


NARROW_RULES = {
    "no caller": 'service_prefix "" { policy = "read" }\nservice "web" { policy = "deny" }',
    "no destination": 'service "web" { policy = "read" }',
    "neither": "",
}


async def test_calls_that_a_token_cannot_read_fail_the_gate_whatever_is_accepted(tmp_path: Path) -> None:
    by_gateway = [
        PROVIDER | {"Name": "staff"},
        route(rule("/orders/", "api", JWT={"Providers": [{"Name": "staff"}]})),
    ]
    changes = [
        limits(5),
        splitter("closed"),
        everyone(Config={"local_request_timeout_ms": 5}),
        normalization(MergeSlashes=True),
        PROVIDER | {"Issuer": "other"},
        PROVIDER | {"Name": "staff", "Issuer": "other"},
        inline_certificate("site", "b.example"),
        links(),
    ]
    async with guarded(tmp_path) as node:
        node.http.headers["X-Consul-Token"] = ROOT
        await prepare(node, *GATEWAY[:2], *by_gateway, destination("a.example"), links("cache"))
        tokens = {
            name: await token_with(node.backend, f'mesh = "read"\n{rules}') for name, rules in NARROW_RULES.items()
        }
        wrong = [("root", change["Kind"], change["Name"]) for change in changes if not await effects_of(node, change)]
        for name, token in tokens.items():
            node.http.headers["X-Consul-Token"] = token
            for change in changes:
                if all(row["ID"] for row in await effects_of(node, change)):
                    wrong.append((name, change["Kind"], change["Name"]))
            assert not await effects_of(node, PROVIDER | {"Audiences": ["a", "b"]}), "that is harmless"
    assert not wrong, "\n".join(map(str, wrong))


@pytest.mark.parametrize(
    "body", [entry("future", "a"), entry("service-intentions", "a", Sources=[{"Name": "b", "Action": "deny"}])]
)
async def test_an_entry_that_would_be_ignored_is_rejected(tmp_path: Path, body: Entry) -> None:
    async with (
        serving(tmp_path) as node,
        node.http.put(f"{node.url}/v1/mesh/simulate", json={"ConfigEntries": [body]}) as answer,
    ):
        assert answer.status == 400
