"""The most expensive shapes of each kind of config entry, at the maximum allowed size."""

import base64
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from node.config.input.config_entries import stored_entry
from raftstate.entries import KINDS
from raftstate.state import commands as c

Body = dict[str, Any]
HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
PARENT = {"Name": "edge"}


class Shape(NamedTuple):
    """``entries(size)`` is within the limits, and 10 % more is not. The entry of the kind under test comes last."""

    size: int
    entries: Callable[[int], list[Body]]


def entry(kind: str, name: str = "web", **fields: Any) -> Body:
    return {"Kind": kind, "Name": KINDS[kind].only_name or name, **fields}


def gateway(listeners: int = 1, **fields: Any) -> Body:
    each = [{"Name": f"l{n}", "Port": 1000 + n, "Protocol": "http", **fields} for n in range(listeners)]
    return entry("api-gateway", "edge", Listeners=each)


def hosts(count: int) -> list[str]:
    return [f"shop{n}.example" for n in range(count)]


def prefix(number: int) -> Body:
    return {"Path": {"Match": "prefix", "Value": f"/p{number}"}}


def rules(count: int, matches: int = 1, services: Callable[[int], list[str]] = lambda n: ["web"]) -> list[Body]:
    return [
        {
            "Matches": [prefix(n * matches + m) for m in range(matches)],
            "Services": [{"Name": name} for name in services(n)],
        }
        for n in range(count)
    ]


def route(name: str = "web", **fields: Any) -> Body:
    return entry("http-route", name, **{"Parents": [PARENT], **fields})


def headers(count: int) -> Body:
    return {"Set": {f"x-{n}": "v" * 100 for n in range(count)}}


def splitter(name: str, services: list[str], **fields: Any) -> Body:
    share, rest = divmod(10_000, len(services))
    weights = [(share + (n < rest)) / 100 for n in range(len(services))]
    splits = [{"Weight": weight, "Service": to, **fields} for weight, to in zip(weights, services, strict=True)]
    return entry("service-splitter", name, Splits=splits)


def nested_splitters(depth: int) -> list[Body]:
    """Two splitters per level, each routing to both on the next level, which gives 2 ** depth paths."""
    below = [splitter(f"{side}{n}", [f"a{n + 1}", f"b{n + 1}"]) for n in range(depth) for side in "ab"]
    return [HTTP, *below, splitter("web", ["a0", "b0"])]


def router(to: list[Body]) -> Body:
    routes = [{"Match": {"HTTP": {"PathPrefix": f"/p{n}"}}, "Destination": one} for n, one in enumerate(to)]
    return entry("service-router", Routes=routes)


def subsets(count: int, **fields: Any) -> list[Body]:
    """A resolver with subsets, and a router that uses all of them."""
    named = {f"v{n}": {"Filter": f"Service.Meta.version == v{n}"} for n in range(count)}
    return [
        HTTP,
        router([{"ServiceSubset": name} for name in named]),
        entry("service-resolver", Subsets=named, **fields),
    ]


def regexes(count: int) -> list[Body]:
    """Conditions of a few bytes that compile to 20,000 instructions each."""
    return [{"Name": f"x-{n}", "Regex": f"{n}" + "[a-z]{1000}" * 20} for n in range(count)]


def permissions(count: int) -> list[Body]:
    return [{"Action": ("deny", "allow")[n % 2], "HTTP": {"PathPrefix": f"/p{n}/"}} for n in range(count)]


def jwt(claims: int) -> Body:
    return {
        "Providers": [{"Name": "idp", "VerifyClaims": [{"Path": [f"c{n}"], "Value": "v"} for n in range(claims)]}]
    }


def intentions(sources: int, each: Body, **fields: Any) -> list[Body]:
    return [HTTP, entry("service-intentions", Sources=[{"Name": f"s{n}", **each} for n in range(sources)], **fields)]


def pem(label: str, size: int) -> str:
    return f"-----BEGIN {label}-----\n{base64.encodebytes(bytes(size)).decode()}-----END {label}-----\n"


def _padded(kind: str, **fields: Any) -> Shape:
    """An entry with no repeatable fields, padded with metadata."""
    return Shape(9200, lambda n: [HTTP, entry(kind, Meta={f"k{k}": "v" * 100 for k in range(n)}, **fields)])


def _certificates(count: int) -> Body:
    return {"Certificates": [{"Kind": "file-system-certificate", "Name": f"c{n}"} for n in range(count)]}


def _ingress(listeners: int, services: list[Body]) -> list[Body]:
    each = [{"Port": 1000 + n, "Protocol": "http", "Services": services} for n in range(listeners)]
    return [HTTP, entry("ingress-gateway", "edge", Listeners=each)]


def _many(n: int) -> list[str]:
    return [f"s{k}" for k in range(n)]


_ALLOW = {"Action": "allow"}
_RING = {"Policy": "ring_hash", "RingHashConfig": {"MinimumRingSize": 65_536}}

SHAPES: dict[str, dict[str, Shape]] = {
    "http-route": {
        "hosts times rules": Shape(
            10_000, lambda n: [HTTP, gateway(), route(Hostnames=hosts(n), Rules=rules(512, 8))]
        ),
        "hosts times services": Shape(
            1950, lambda n: [HTTP, gateway(), route(Hostnames=hosts(n), Rules=rules(512, 1, lambda k: [f"s{k}"]))]
        ),
        "matches times services": Shape(
            9500, lambda n: [HTTP, gateway(), route(Rules=rules(1, n, lambda _: _many(490)))]
        ),
        "matches times filters": Shape(
            9900,
            lambda n: [HTTP, gateway(), route(Rules=[{**rules(1, n)[0], "Filters": {"Headers": [headers(4000)]}}])],
        ),
        "distinct services": Shape(
            64, lambda n: [HTTP, gateway(), route(Rules=rules(n, 1, lambda k: [f"s{k}-{j}" for j in range(8)]))]
        ),
        "parents times rules": Shape(97, lambda n: [HTTP, gateway(), route(Parents=[PARENT] * n, Rules=rules(512))]),
        "listeners times rules": Shape(95, lambda n: [HTTP, gateway(n), route(Rules=rules(512))]),
        "rules times splits": Shape(
            512,
            lambda n: [
                HTTP,
                gateway(),
                splitter("web", _many(128)),
                route(Rules=rules(n, 1, lambda _: ["web", "api"])),
            ],
        ),
    },
    "tcp-route": {
        "parents": Shape(
            512,
            lambda n: [
                gateway(128, Protocol="tcp"),
                entry(
                    "tcp-route",
                    Parents=[{**PARENT, "SectionName": f"l{k % 128}"} for k in range(n)],
                    Services=[{"Name": "web"}],
                ),
            ],
        ),
    },
    "api-gateway": {
        "certificates": Shape(10_000, lambda n: [HTTP, route(Rules=rules(512)), gateway(TLS=_certificates(n))]),
        "listeners": Shape(128, lambda n: [HTTP, route(Rules=rules(1)), gateway(n)]),
        "rules times claims": Shape(
            512,
            lambda n: [HTTP, *(route(f"r{k}", Rules=rules(512)) for k in range(4)), gateway(Default={"JWT": jwt(n)})],
        ),
        "listeners times routes": Shape(
            19,
            lambda n: [
                HTTP,
                *(
                    route(f"r{k}", Hostnames=[f"h{k}.example"], Rules=rules(1, 1, lambda _, k=k: [f"s{k}"]))
                    for k in range(1000)
                ),
                gateway(n),
            ],
        ),
    },
    "ingress-gateway": {
        "hosts": Shape(
            10_000, lambda n: _ingress(1, [{"Name": "web", "Hosts": hosts(n), "RequestHeaders": headers(4000)}])
        ),
        "hosts in the certificate": Shape(
            4100, lambda n: [HTTP, {**_ingress(1, [{"Name": "web", "Hosts": hosts(n)}])[1], "TLS": {"Enabled": True}}]
        ),
        "listeners times services": Shape(38, lambda n: _ingress(n, [{"Name": name} for name in _many(512)])),
        "wildcard settings": Shape(145, lambda n: _ingress(1, [{"Name": "*", "RequestHeaders": headers(n)}])),
    },
    "terminating-gateway": {
        "wildcard settings": Shape(
            16_000, lambda n: [entry("terminating-gateway", Services=[{"Name": "*", "CAFile": "/" * n}])]
        ),
    },
    "service-router": {
        "distinct services": Shape(128, lambda n: [HTTP, router([{"Service": name} for name in _many(n)])]),
        "routes times splits": Shape(
            92, lambda n: [HTTP, splitter("api", _many(n)), router([{"Service": "api"}] * 512)]
        ),
        "regular expressions": Shape(
            49, lambda n: [HTTP, entry("service-router", Routes=[{"Match": {"HTTP": {"Header": regexes(n)}}}])]
        ),
    },
    "service-splitter": {
        "nesting": Shape(11, nested_splitters),
        "depth": Shape(
            63, lambda n: [HTTP, *(splitter(f"s{k}", [f"s{k + 1}"]) for k in range(n)), splitter("web", ["s0"])]
        ),
        "splits times headers": Shape(
            275, lambda n: [HTTP, splitter("api", _many(125)), splitter("web", ["api"], RequestHeaders=headers(n))]
        ),
    },
    "service-resolver": {
        "subsets times failover": Shape(
            18, lambda n: subsets(512, Failover={"*": {"Targets": [{"Service": name} for name in _many(n)]}})
        ),
        "subsets times rings": Shape(21, lambda n: subsets(n, LoadBalancer=_RING)),
        "filters": Shape(
            16,
            lambda n: [
                entry(
                    "service-resolver",
                    Subsets={f"v{k}": {"Filter": " or ".join([f"Node.Node == n{k:02}"] * 200)} for k in range(n)},
                )
            ],
        ),
    },
    "service-intentions": {
        "sources": Shape(1000, lambda n: intentions(n, _ALLOW)),
        "denials times permissions": Shape(15, lambda n: intentions(n, {"Permissions": permissions(128)})),
        "sources times permissions": Shape(200, lambda n: intentions(n, {"Permissions": permissions(10)})),
        "sources times metadata": Shape(
            1000, lambda n: intentions(n, _ALLOW, Meta={f"k{k}": "v" * 400 for k in range(5)})
        ),
        "short regular expressions": Shape(
            512,
            lambda n: intentions(n, {"Permissions": [{**_ALLOW, "HTTP": {"PathRegex": f"/{k}.+"}} for k in "ab"]}),
        ),
        "sources times claims": Shape(48, lambda n: intentions(n, _ALLOW, JWT=jwt(512))),
        "regular expressions": Shape(
            49, lambda n: intentions(1, {"Permissions": [{**_ALLOW, "HTTP": {"Header": regexes(n)}}]})
        ),
    },
    "service-defaults": {
        "overrides": Shape(
            1000,
            lambda n: [entry("service-defaults", UpstreamConfig={"Overrides": [{"Name": one} for one in _many(n)]})],
        ),
    },
    "proxy-defaults": {
        "config": Shape(130_000, lambda n: [entry("proxy-defaults", Config={"envoy_stats_tags": "x" * n})]),
    },
    "exported-services": {
        "services": Shape(
            512,
            lambda n: [
                entry(
                    "exported-services", Services=[{"Name": one, "Consumers": [{"Peer": "eu"}]} for one in _many(n)]
                )
            ],
        ),
    },
    "request-limits": {
        "regular expressions": Shape(
            49,
            lambda n: [
                HTTP,
                entry("request-limits", Limits=[{"RequestsPerSecond": 1, "Match": {"HTTP": {"Header": regexes(n)}}}]),
            ],
        ),
    },
    "request-tests": {
        "regular expressions": Shape(
            49,
            lambda n: [
                HTTP,
                entry(
                    "request-tests", Until="1h", Faults=[{"Status": 500, "Match": {"HTTP": {"Header": regexes(n)}}}]
                ),
            ],
        ),
    },
    "inline-certificate": {
        "chain": Shape(
            190_000,
            lambda n: [
                entry("inline-certificate", Certificate=pem("CERTIFICATE", n), PrivateKey=pem("PRIVATE KEY", 99))
            ],
        ),
    },
    "file-system-certificate": {
        "bytes": _padded("file-system-certificate", Certificate="/a.pem", PrivateKey="/b.pem")
    },
    "acme-certificate": {"bytes": _padded("acme-certificate", Hosts=hosts(100), TermsAgreed=True)},
    "jwt-provider": {"bytes": _padded("jwt-provider", JSONWebKeySet={"Remote": {"URI": "https://idp.example/keys"}})},
    "mesh": {"bytes": _padded("mesh")},
}


def batch_of(bodies: Iterable[Body]) -> c.Batch:
    """Return the batch command that an agent would build for these entries."""
    return c.Batch(tuple(c.BatchChange(c.SetConfigEntry(*stored_entry(body))) for body in bodies))
