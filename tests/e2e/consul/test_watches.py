"""On every route that can block, a changed result has a higher index, and a parked query returns.

The routes come from the route table. One can block if its response has an index.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.api.routes import routes_by_name
from tests.support.consul.differential.agents import product
from tests.support.consul.differential.product import Product
from tests.support.consul.differential.sequences import AREAS
from tests.support.consul.differential.steps import Choices, Step
from tests.support.consul.differential.watch import Watch
from tests.support.promises import wait_until

PARAMETERS = {
    "service": "web",
    "node": "n1",
    "state": "critical",
    "gateway": "in",
    "key": "a",
    "kind": "service-defaults",
    "name": "web",
    "cluster": "prod",
}
IDS = {
    "session": "$s0",
    "query": "$q0",
    "intentions": "$i0",
    "policy": "$p0",
    "role": "$r0",
    "token": "$t0",
    "binding-rule": "$b0",
}
VARIANTS = {
    "catalog/services": ("?node-meta=env:prod", "?filter=ServicePort==80"),
    "catalog/service/{service}": ("?merge-central-config", "?cached"),
    "catalog/node-services/{node}": ("?merge-central-config",),
    "catalog/gateway-services/{gateway}": ("catalog/gateway-services/out",),
    "health/service/{service}": ("?merge-central-config", "?passing&stale", "health/service/Web?cached"),
    "health/state/{state}": ("?node-meta=env:prod", "?node-meta=env:prod&cached"),
    "health/ingress/{service}": ("?passing&cached",),
    "connect/intentions/exact": ("?source=db&destination=web",),
    "connect/intentions/check": ("?source=db&destination=web", "?source=db&destination=i1"),
    "connect/intentions/match": ("?by=destination&name=web&name=db", "?by=source&name=DB"),
    "config/{kind}": ("config/", "config/tcp-route"),
    "config/{kind}/{name}": ("config/tcp-route/web", "config/service-intentions/web"),
    "kv/{key}": ("?recurse", "?keys"),
}
"""Further requests of a route: a query string, or a whole path."""
NOT_WATCHED = {
    "query/{id}/execute": "it returns an index, but never blocks, as in Consul",
    "event/list": "its index is a hash, as in Consul",
}
NEVER_CHANGED = {
    "mesh/traffic": "it needs running sidecars",
    "imported-services": "it has a test of its own, with a second cluster",
    "operator/federation/discarded": "it needs a conflict between datacenters",
    "internal/kubernetes/pods/{cluster}": "only the agent of a Kubernetes node publishes pods",
}
"""These are watched, but no write here changes them."""


def put(path: str, body: Any = None, saves: str = "", method: str = "PUT") -> Step:
    return Step("scripted", method, path, body, saves)


def entry(kind: str, name: str, **fields: Any) -> Step:
    return put("config", {"Kind": kind, "Name": name, **fields})


def register(status: str, **service: Any) -> Step:
    check = {"Name": service["Service"], "ServiceID": service["ID"], "Status": status}
    body = {"Node": "N1", "Address": "127.1.0.1", "NodeMeta": {"env": "prod"}, "Service": service, "Check": check}
    return put("catalog/register", body)


def setup() -> Iterator[Step]:
    """Create the objects that have IDs."""
    yield put("session/create", {"LockDelay": "0s"}, "$s0")
    yield put("query", {"Name": "web", "Service": {"Service": "web"}}, "$q0", "POST")
    yield put("connect/intentions", {"SourceName": "db", "DestinationName": "web", "Action": "allow"}, "$i0", "POST")
    yield put("acl/policy", {"Name": "web"}, "$p0")
    yield put("acl/role", {"Name": "web", "Policies": [{"Name": "web"}]}, "$r0")
    yield put("acl/token", {"Policies": [{"Name": "web"}]}, "$t0")
    yield put("acl/token/self", saves="$t1", method="GET")
    yield put("acl/auth-method", {"Name": "web", "Type": "jwt", "Config": {"JWTValidationPubKeys": [public_key()]}})
    yield put("acl/binding-rule", {"AuthMethod": "web", "BindType": "service", "BindName": "web"}, "$b0")


def public_key() -> str:
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def scripted() -> Iterator[Step]:
    """Change each route's result at least once."""
    yield entry("terminating-gateway", "out", Services=[{"Name": "*"}])
    yield entry("ingress-gateway", "in", Listeners=[{"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]}])
    yield register("critical", ID="i1", Service="WEB", Port=80)
    yield entry("service-defaults", "WEB", Protocol="http")
    yield register("passing", ID="in", Service="in", Kind="ingress-gateway")
    yield register("critical", ID="i1", Service="WEB", Port=80, Connect={"Native": True})
    yield register("critical", ID="in", Service="in", Kind="ingress-gateway")
    yield put("catalog/register", {"Node": "n1", "Address": "127.1.0.1", "NodeMeta": {"env": "dev"}})
    yield entry("tcp-route", "web", Parents=[{"Name": "edge"}], Services=[{"Name": "db"}])
    yield entry("api-gateway", "edge", Listeners=[{"Name": "db", "Port": 81, "Protocol": "tcp"}])
    yield put("connect/intentions/exact?source=web&destination=db", {"Action": "allow"})
    yield put("connect/intentions/$i0", method="DELETE")
    yield put("session/create", {"Node": "n1", "Checks": []})
    yield put("kv/a?acquire=$s0", "x")
    yield put("session/destroy/$s0")
    yield put("query/$q0", method="DELETE")
    yield put("coordinate/update", {"Node": "n1", "Coord": {"Vec": [1] * 8}})
    yield put("acl/policy/$p0", {"Name": "renamed"})
    yield put("acl/auth-method/web", method="DELETE")
    yield put("acl/token/$t0", method="DELETE")
    yield put("connect/revocations", {"Kind": "service", "Value": "gone"})
    yield put("connect/ca/configuration", {"Config": {"LeafCertTTL": "48h"}})
    yield put("connect/ca/rotate")
    yield put("peering/token", {"PeerName": "web"}, method="POST")
    yield entry("exported-services", "default", Services=[{"Name": "*", "Consumers": [{"Peer": "web"}]}])
    yield from rollout()
    yield put("acl/token/$t1", {"Description": "renamed", "Policies": [{"Name": "global-management"}]})
    yield put("catalog/deregister", {"Node": "n1"})


def rollout() -> Iterator[Step]:
    for version in ("v1", "v2"):
        proxy = {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}, "Port": 81}
        yield register("passing", ID=version, Service="web-proxy", Meta={"version": version}, **proxy)
    yield put("canary/web", {"To": "version=v2"})
    yield put("canary/web", {"Action": "abort"}, method="POST")


def kubernetes_cluster(lictor: Product) -> Iterator[Step]:
    """Nobody logs in, so any address and certificate will do."""
    certificate = lictor.call("GET", "connect/ca/roots")["Roots"][0]["RootCert"]
    server = {"Host": f"https://{lictor.address}", "CACert": certificate, "ServiceAccountJWT": "a.b.c"}
    config = {**server, "NodePrefix": "prod-", "Namespaces": {"shop": {}}}
    yield put("acl/auth-method", {"Name": "k8s-prod", "Type": "kubernetes", "Config": config})
    yield put("catalog/register", {"Node": "k8s-sync-prod", "Address": "127.1.0.1"})
    service = {"Cluster": "prod", "Namespace": "shop", "Name": "cart"}
    yield put("internal/kubernetes/services", {"Cluster": "prod", "Services": [service]})


def generated(count: int) -> Iterator[Step]:
    draw = Choices(1)
    draw.names = ["web", "db"]
    draw.nodes = ["n1", "n2"]
    makers = list(chain.from_iterable(AREAS.values()))
    steps = (draw.choice(makers)(draw) for _ in range(count))
    return (step for step in steps if not step.is_read)


def delete_expiring_token(lictor: Product) -> None:
    """It would leave the list when it expires, but wake a watch only when the leader deletes it."""
    (token,) = [row for row in lictor.call("GET", "acl/tokens") if row.get("ExpirationTime")]
    lictor.call("DELETE", f"acl/token/{token['AccessorID']}")


def blocking_requests(lictor: Product) -> Iterator[Step]:
    for name, route in routes_by_name().items():
        pattern = name.removeprefix("GET /v1/")
        if pattern == name or route.streams or pattern in NOT_WATCHED:
            continue
        values = PARAMETERS | {"id": next((IDS[part] for part in pattern.split("/") if part in IDS), "web")}
        path = pattern.format_map(defaultdict(lambda: "1", values))
        for variant in (path, *VARIANTS.get(pattern, ())):
            request = path + variant if variant.startswith("?") else variant
            if lictor.send("GET", lictor.fill(request)).query_index:
                yield Step(pattern, "GET", request)
            else:
                assert variant == path, f"{request} has no index"


@pytest.mark.parametrize("random_steps", [0, pytest.param(400, marks=pytest.mark.slow)])
def test_every_watch_wakes(random_steps: int, tmp_path: Path) -> None:
    with product(tmp_path / "lictor") as lictor, ExitStack() as stack:
        delete_expiring_token(lictor)
        for step in setup():
            assert lictor.run(step, 0)["status"] == 200, (step, lictor.said)
        watches = [stack.enter_context(closing(Watch(lictor, step))) for step in blocking_requests(lictor)]
        for step in (*scripted(), *kubernetes_cluster(lictor), *generated(random_steps)):
            if lictor.run(step, 0)["status"] != 200:
                assert step.kind != "scripted", (step, lictor.said)
                continue
            faults = {watch.step.path: fault for watch in watches if (fault := watch.fault())}
            assert not faults, str(step)
        leaf = next(watch for watch in watches if "/leaf/" in watch.step.kind)
        wait_until(lambda: leaf.fault() or bool(leaf.changes), equals=True, what="the renewal after the rotation")
        unchanged = {watch.step.kind for watch in watches} - {watch.step.kind for watch in watches if watch.changes}
        assert unchanged <= NEVER_CHANGED.keys(), f"add writes that change {unchanged - NEVER_CHANGED.keys()}"


@pytest.mark.slow
def test_watches_follow_what_a_peer_exports(tmp_path: Path) -> None:
    with product(tmp_path / "eu") as eu, product(tmp_path / "us") as us:
        token = eu.call("POST", "peering/token", {"PeerName": "us"})["PeeringToken"]
        us.call("POST", "peering/establish", {"PeerName": "eu", "PeeringToken": token})
        watched = ((us, "imported-services"), (us, "peerings"), (us, "peering/eu"), (eu, "peering/us"))
        for service in ("first-service", "second-service"):
            indexes = [side.send("GET", path).query_index for side, path in watched]
            eu.run(register("passing", ID=service, Service=service), 0)
            eu.run(
                entry("exported-services", "default", Services=[{"Name": service, "Consumers": [{"Peer": "us"}]}]), 0
            )
            for (side, path), index in zip(watched, indexes, strict=True):
                reply = side.send("GET", f"{path}?index={index}")
                while service not in str(reply.body):  # a query that does not return raises TimeoutError
                    reply = side.send("GET", f"{path}?index={reply.query_index}")
