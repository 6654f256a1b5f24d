"""Claim headers and ``X-Forwarded-For`` count only when they come from a gateway, with real agents and proxies."""

import base64
import http.client
import json
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from cli.local.cluster.ports import free_ports
from tests.support.apps.threads import serving_http
from tests.support.envoy.sidecars import ENVOY, LICTOR, allow, stand, upstream
from tests.support.gateways.ingress import Mirror
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.provider import Signer

pytestmark = pytest.mark.slow

SIGNER = Signer()
LOGIN = {"Providers": [{"Name": "login"}]}
FORGED = {"X-User": "root", "X_User": "root", "X.User": "root"}


def get(address: str, path: str, headers: dict[str, str]) -> tuple[int, dict[str, str]]:
    """Return the status, and the headers that the app received."""
    with closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as connection:
        try:
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, json.loads(response.read())["headers"] if response.status == 200 else {}
        except OSError, http.client.HTTPException:
            return 0, {}


def users(address: str, path: str, headers: dict[str, str]) -> list[str] | None:
    """Return the users that the app was told of; None if the request did not reach it."""
    status, received = get(address, path, headers)
    return [received[name] for name in ("x-user", "x_user", "x.user") if name in received] if status == 200 else None


@contextmanager
def shop_behind_gateway(mesh: Mesh, kind: str) -> Iterator[tuple[str, str]]:
    """Yield the addresses at which ingress clients and the service ``web`` reach ``shop``."""
    (port,) = free_ports(8080, 1)
    keys = {"Local": {"JWKS": base64.b64encode(json.dumps({"keys": [SIGNER.jwk()]}).encode()).decode()}}
    claims = {"ClaimHeaders": [{"Name": "X-User", "Path": ["sub"]}]}
    to_shop = {"Services": [{"Name": "shop"}]}
    account = {"Matches": [{"Path": {"Match": "prefix", "Value": "/account"}}], "Filters": {"JWT": LOGIN}, **to_shop}
    listener = {"Name": "web", "Port": port, "TrustedProxies": ["127.0.0.1"]}
    for entry in (
        {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"},
        {"Kind": "jwt-provider", "Name": "login", "Issuer": "login", "JSONWebKeySet": keys, "Forwarding": claims},
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]},
        {"Kind": "http-route", "Name": "shop", "Parents": [{"Name": "edge"}], "Rules": [account, to_shop]},
    ):
        mesh.api().put("/v1/config", entry)
    allow(mesh, "edge", "shop")
    allow(mesh, "web", "shop")
    gateway = [sys.executable, "-m", "cli", "gateway", "edge"]
    with serving_http(Mirror) as app, running(gateway, env=mesh.environment()):
        stand(mesh, kind, "shop", app)
        stand(mesh, LICTOR, "web", 0, "-upstreams", "shop")
        addresses = f"127.0.0.1:{port}", upstream(mesh, "web-1", "shop")
        wait_until(lambda: all(get(one, "/", {})[0] == 200 for one in addresses))
        yield addresses


@pytest.mark.parametrize("kind", [LICTOR, ENVOY])
def test_only_a_gateway_can_set_the_user_and_client_headers(stage: Mesh, kind: str) -> None:
    logged_in = {"Authorization": f"Bearer {SIGNER.token(iss='login')}", **FORGED}
    with shop_behind_gateway(stage, kind) as (ingress, mesh):
        assert users(ingress, "/account", logged_in) == ["jo"]
        assert users(ingress, "/", FORGED) == users(mesh, "/account", FORGED) == []
        assert "x-lictor-copy-of" not in get(ingress, "/", {"X-Lictor-Copy-Of": "shop"})[1]
        assert get(mesh, "/", {"X-Forwarded-For": "192.0.2.1"})[1]["x-forwarded-for"] == "192.0.2.1"

        sources = [{"Name": "edge", "Action": "allow"}, {"Name": "web", "Action": "allow", "JWT": LOGIN}]
        stage.api().put("/v1/config", {"Kind": "service-intentions", "Name": "shop", "Sources": sources})
        wait_until(lambda: get(mesh, "/", {})[0] in (401, 403))
        wait_until(lambda: users(ingress, "/account", logged_in) == ["jo"])
        if kind == LICTOR:  # Envoys have no rate limits
            assert users(mesh, "/", logged_in) == ["jo"]
            check_rate_limit_buckets(stage, ingress, mesh, logged_in)


def check_rate_limit_buckets(stage: Mesh, ingress: str, mesh: str, headers: dict[str, str]) -> None:
    def status(address: str, client: str) -> int:
        return get(address, "/", {**headers, "X-Forwarded-For": client})[0]

    limit = {"RequestsPerSecond": 0.001, "RequestsMaxBurst": 1, "Per": "client"}
    stage.api().put("/v1/config", {"Kind": "request-limits", "Name": "shop", "Limits": [limit]})
    wait_until(lambda: status(mesh, "192.0.2.1") == 429)
    assert status(mesh, "192.0.2.2") == 429
    clients = ("2001:db8:0:1::1", "2001:db8:0:1::2", "2001:db8:0:2::1")
    assert [status(ingress, one) for one in clients] == [200, 429, 200]
    stage.api().write("DELETE", "/v1/config/request-limits/shop")


@pytest.mark.parametrize("kind", [LICTOR, ENVOY])
def test_a_denied_header_cannot_reach_the_app_when_spelled_with_dots(stage: Mesh, kind: str) -> None:
    denied = {"Action": "deny", "HTTP": {"Header": [{"Name": "X-Debug", "Present": True}]}}
    sources = [{"Name": "web", "Permissions": [denied, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}]
    with shop_behind_gateway(stage, kind) as (_, mesh):
        stage.api().put("/v1/config", {"Kind": "service-intentions", "Name": "shop", "Sources": sources})
        wait_until(lambda: get(mesh, "/", {"X-Debug": "1"})[0] == 403)
        wait_until(lambda: "x.other" in get(mesh, "/", {"X.Other": "1"})[1])
        status, received = get(mesh, "/", {"X.Debug": "1"})
        assert status in (200, 403)
        assert "x.debug" not in received
