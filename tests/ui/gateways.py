"""Gateways in front of and behind the test site's shop, with routes, certificates and traffic."""

import json
import random
from typing import Any

from node.backend.protocol.reports import RouteTraffic
from raftstate.model.rows.acme import AcmeCertificate
from raftstate.model.values.latency import LATENCY_BOUNDS_S
from raftstate.state.commands import SetAcmeCertificate
from tests.support.api.http_api import Node
from tests.support.gateways.ingress import certificate_for
from tests.ui import meshes
from tests.ui.site import backend_of, instance, register

DAY_S = 86400
KINDS = {"edge": "api-gateway", "legacy": "ingress-gateway", "egress": "terminating-gateway"}
BACKENDS = ("storefront", "mobile-api", "catalog", "search", "cart", "stock-db")
RATE_LIMITED = "the CA rejected the order: too many failed authorizations"


def route(name: str, host: str, *rules: dict[str, Any], listener: str = "https") -> dict[str, Any]:
    """Return an ``http-route`` of the gateway ``edge``."""
    parents = [{"Kind": "api-gateway", "Name": "edge", "SectionName": listener}]
    return {
        "Kind": "http-route",
        "Name": name,
        "Parents": parents,
        "Hostnames": [host] if host else [],
        "Rules": rules,
    }


def rule(prefix: str, weights: dict[str, int], **filters: Any) -> dict[str, Any]:
    """Return a rule that sends a path prefix to these services."""
    services = [{"Name": name, "Weight": weight} for name, weight in weights.items()]
    return {"Matches": [{"Path": {"Match": "prefix", "Value": prefix}}], "Services": services, "Filters": filters}


def requests(listener: str, name: str, rate: float, errors: float = 0.0, bucket: int = 3) -> RouteTraffic:
    """Return a route's traffic. Most requests fall into this latency bucket, and a few into a later one."""
    latency = [{bucket: 95, bucket + 2: 5}.get(n, 0) for n in range(len(LATENCY_BOUNDS_S) + 1)]
    return RouteTraffic(listener, name, 0, 0, rate, errors, rate * 0.012 if name else rate, tuple(latency))


def _entries() -> list[dict[str, Any]]:
    partner = certificate_for("partner.example", days=9.5)
    certificates = [{"Kind": "acme-certificate", "Name": name} for name in ("shop", "api")]
    listeners = [
        {
            "Name": "https",
            "Port": 443,
            "TLS": {"Certificates": [*certificates, {"Kind": "inline-certificate", "Name": "partner"}]},
        },
        {"Name": "http", "Port": 80},
        {"Name": "postgres", "Port": 5432, "Protocol": "tcp"},
    ]
    search = rule("/search", {"search": 1}, RetryFilter={"NumRetries": 2})
    return [
        *(
            {"Kind": "service-defaults", "Name": name, "Protocol": "http"}
            for name in ("storefront", "mobile-api", "cart")
        ),
        {
            "Kind": "service-defaults",
            "Name": "stripe",
            "Destination": {"Addresses": ["api.stripe.example"], "Port": 443},
        },
        {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "stripe"}]},
        {
            "Kind": "ingress-gateway",
            "Name": "legacy",
            "Listeners": [{"Port": 8080, "Protocol": "http", "Services": [{"Name": "cart"}]}],
        },
        {
            "Kind": "acme-certificate",
            "Name": "shop",
            "Hosts": ["shop.example"],
            "TermsAgreed": True,
        },
        {"Kind": "acme-certificate", "Name": "api", "Hosts": ["api.shop.example"], "TermsAgreed": True},
        {
            "Kind": "inline-certificate",
            "Name": "partner",
            "Certificate": partner.certificate,
            "PrivateKey": partner.private_key,
        },
        {"Kind": "api-gateway", "Name": "edge", "Listeners": listeners},
        route("shop", "shop.example", search, rule("/", {"storefront": 1}, Compression={})),
        route("api", "api.shop.example", rule("/v2", {"mobile-api": 9, "catalog": 1})),
        route("partners", "partner.example", rule("/", {"catalgo": 1})),
        route("to-https", "", {"Filters": {"RequestRedirect": {"Scheme": "https"}}}, listener="http"),
        {
            "Kind": "tcp-route",
            "Name": "stock",
            "Parents": [{"Name": "edge", "SectionName": "postgres"}],
            "Services": [{"Name": "stock-db"}],
        },
    ]


async def add_gateways(node: Node) -> None:
    """Add one gateway of each kind to the shop. The route ``partners`` names a service that does not exist."""
    for entry in _entries():
        await node.put("/v1/config", entry)
    backend = backend_of(node)
    for name, host, days, problem in (
        ("shop", "shop.example", 71, ""),
        ("api", "api.shop.example", 20, RATE_LIMITED),
    ):
        expires, renews = meshes.time_text(-days * DAY_S), meshes.time_text((30 - days) * DAY_S)
        row = AcmeCertificate(
            name, "PEM", b"", json.dumps([[host]]), expires, renews, (), problem, retry_at=meshes.time_text(-3600)
        )
        (await backend.apply(SetAcmeCertificate(row))).unwrap()
    await register(node, [instance(name, 1, Kind=kind, Port=0) for name, kind in KINDS.items()])
    for source, destination in (*(("edge", name) for name in BACKENDS), ("legacy", "cart"), ("payments", "stripe")):
        await node.put(f"/v1/connect/intentions/exact?source={source}&destination={destination}", {"Action": "allow"})
    stripe = {
        "Service": "stripe",
        "Places": ["api.stripe.example:443"],
        "TLS": True,
        "CertificateNames": [],
        "CertificateExpires": "",
        "Trouble": "",
    }
    proxies = [
        meshes.sidecar(name) | {"Kind": kind, "Outside": [stripe] * (name == "egress")}
        for name, kind in KINDS.items()
    ]
    pairs = [
        meshes.pair("edge", "storefront", 310.0, 41.0),
        meshes.pair("edge", "mobile-api", 120.0, 30.0),
        meshes.pair("payments", "stripe", 5.1, 280.0),
    ]
    backend.traffic = meshes.traffic(backend.traffic["Pairs"] + pairs, backend.traffic["Sidecars"] + proxies)
    backend.routes = {
        "edge": [
            requests("https", "shop", 406.0, 0.3),
            requests("https", "api", 133.0, 4.2, 5),
            requests("https", "partners", 2.0, 2.0, 0),
            requests("https", "", 0.8, bucket=0),
            requests("http", "to-https", 12.0, bucket=0),
            RouteTraffic("postgres", "", calls_per_s=0.4),
        ],
        "legacy": [requests("8080", "cart", 3.5)],
    }


async def add_routes(node: Node, count: int) -> None:
    """Add this many routes to the HTTP listener of ``edge``. Every seventh one is idle."""
    rng = random.Random(1)
    for n in range(count):
        name, backends = f"tenant-{n}", {BACKENDS[n % 5]: 1}
        await node.put("/v1/config", route(name, f"{name}.shop.example", rule("/", backends), listener="http"))
        if n % 7:
            rate = round(rng.expovariate(0.1), 1) + 0.1
            backend_of(node).routes["edge"].append(
                requests("http", name, rate, rate * 0.2 * (n % 60 == 5), rng.randrange(2, 7))
            )
