"""Each kind of request to another organization's servers reaches the proxy in ``HTTPS_PROXY``."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from yarl import URL

from node.security.login.outbound_proxy import proxy_variables
from proxy.http_client.environment import proxy_from
from tests.support.gateways.ingress import certificate_for
from tests.support.nodes.peering import clusters
from tests.support.nodes.small_mesh import poll
from tests.support.sidecars.linked_mesh import Workload
from tests.support.trust.provider import Signer


@pytest.mark.slow
async def test_a_new_cluster_uses_the_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tunnels: set[str] = set()

    async def refuse(request: web.BaseRequest) -> web.Response:
        tunnels.add(request.raw_path.removesuffix(".test:443"))
        return web.Response(status=403)

    async with AsyncExitStack() as stack:
        proxy = await stack.enter_async_context(RawTestServer(refuse, host="127.0.0.1"))
        monkeypatch.setenv("HTTPS_PROXY", f"127.0.0.1:{proxy.port}")
        monkeypatch.setenv("NO_PROXY", "internal.test")
        us = (await stack.enter_async_context(clusters(tmp_path, us={"acl": True})))["us"]
        await poll(lambda: us.get("/v1/connect/ca/roots"), lambda roots: roots["Roots"])

        token = Signer().token()
        ca = certificate_for("kubernetes.test").certificate
        reviewer = {"Host": "https://kubernetes.test", "CACert": ca, "ServiceAccountJWT": token}
        await us.put("/v1/acl/auth-method", {"Name": "pods", "Type": "kubernetes", "Config": reviewer})
        await us.request("POST", "/v1/acl/login", {"AuthMethod": "pods", "BearerToken": token}, token="")
        vault = {"Address": "https://vault.test", "RootPKIPath": "pki", "Token": "token"}
        for path, body in (
            ("acl/auth-method", {"Name": "sso", "Type": "jwt", "Config": {"OIDCDiscoveryURL": "https://sso.test"}}),
            ("connect/ca/configuration", {"Provider": "vault", "Config": vault}),
        ):
            assert "the proxy responded with status 403" in (await us.request("PUT", f"/v1/{path}", body)).text

        jwt = {"JWT": {"Providers": [{"Name": "web"}]}, "Sources": [{"Name": "*", "Action": "allow"}]}
        acme = {"Hosts": ["shop.example"], "Directory": "https://acme.test/directory", "TermsAgreed": True}
        listener = {"Name": "https", "Port": 8443, "Protocol": "http"}
        listener |= {"TLS": {"Certificates": [{"Kind": "acme-certificate", "Name": "web"}]}}
        for kind, fields in {
            "service-defaults": {"Protocol": "http"},
            "jwt-provider": {"JSONWebKeySet": {"Remote": {"URI": "https://jwks.test/keys"}}},
            "service-intentions": jwt,
            "acme-certificate": acme,
            "api-gateway": {"Name": "edge", "Listeners": [listener]},
        }.items():
            await us.put("/v1/config", {"Kind": kind, "Name": "web", **fields})
        await Workload(stack, us, "web").start()
        expected = {"kubernetes", "sso", "vault", "jwks", "acme"}
        await poll(lambda: asyncio.sleep(0, tunnels), lambda seen: seen == expected)


def test_it_spares_the_domains_of_the_mesh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://proxy.test")
    monkeypatch.setenv("NO_PROXY", "internal.test")
    variables = proxy_variables(["mesh.test.", ""])
    assert proxy_from(variables, URL("https://sso.test")) == "http://proxy.test"
    assert proxy_from(variables, URL("https://sso.internal.test")) is None
    assert proxy_from(variables, URL("https://vault.service.mesh.test")) is None
