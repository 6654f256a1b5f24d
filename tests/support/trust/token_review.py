"""A Kubernetes API server that reviews service account tokens."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from node.security.tls.certificates import issue_https_cert
from node.security.tls.contexts import TlsFiles
from node.security.tls.shared_ca import install_shared_ca

REVIEWER = "reviewer.account.token"
USERS = {
    "web.pod.token": "system:serviceaccount:shop:web",
    "annotated.pod.token": "system:serviceaccount:shop:legacy",
    "other.pod.token": "system:serviceaccount:kube-system:web",
    "bound.web.token": "system:serviceaccount:shop:web",
    "bound.annotated.token": "system:serviceaccount:shop:legacy",
    "human.user.token": "alice",
    "odd.name.token": "system:serviceaccount:shop:../../secrets",
}


async def review(request: web.Request) -> web.Response:
    if request.headers.get("Authorization") == "Bearer powerless.account.token":
        return web.json_response({"kind": "Status", "code": 403}, status=403)
    if request.headers.get("Authorization") != f"Bearer {REVIEWER}":
        return web.json_response({"kind": "Status", "code": 401}, status=401)
    body = await request.json()
    assert (body["apiVersion"], body["kind"]) == ("authentication.k8s.io/v1", "TokenReview")
    user = USERS.get(body["spec"]["token"])
    status = (
        {"authenticated": True, "user": {"username": user, "uid": "u-1"}} if user else {"user": {}, "error": "bad"}
    )
    if body["spec"]["token"].startswith("bound."):
        status["audiences"] = ["lictor"]
        status["user"]["extra"] = {f"authentication.kubernetes.io/{key}": ["a"] for key in ("pod-uid", "node-name")}
    return web.json_response(body | {"status": status}, status=201)


async def service_account(request: web.Request) -> web.Response:
    assert request.headers["Authorization"] == f"Bearer {REVIEWER}"
    metadata: dict[str, Any] = dict(request.match_info)
    if metadata["name"] == "legacy":
        metadata["annotations"] = {"consul.hashicorp.com/service-name": "billing"}
    return web.json_response({"metadata": metadata})


@asynccontextmanager
async def api_server(directory: Path) -> AsyncIterator[dict[str, str]]:
    """Serve the mock over HTTPS; yield the configuration of an auth method for it."""
    files = TlsFiles(directory / "kubernetes")
    install_shared_ca(files.directory, b"s" * 32, b"k" * 32, "api", "dc1")
    issue_https_cert(files.directory, "api", ("127.0.0.1",))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.cert("api-https"), files.key("api-https"))
    app = web.Application()
    app.router.add_post("/apis/authentication.k8s.io/v1/tokenreviews", review)
    app.router.add_get("/api/v1/namespaces/{namespace}/serviceaccounts/{name}", service_account)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    try:
        host = f"127.0.0.1:{runner.addresses[0][1]}"
        yield {"Host": host, "CACert": files.ca.read_text(), "ServiceAccountJWT": REVIEWER}
    finally:
        await runner.cleanup()
