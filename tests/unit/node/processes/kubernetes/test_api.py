"""Reaching the API server."""

import asyncio
import base64
import ssl
from pathlib import Path

import pytest
from aiohttp import web
from yarl import URL

from cli.commands.kubernetes.setup import connection_settings
from node.processes.kubernetes import api
from node.processes.kubernetes.objects import Object
from proxy.http_client.client import HttpClient


async def test_a_mirror_lists_again_after_its_watch_goes_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    items: list[object] = []
    changed = asyncio.Event()

    async def respond(request: web.BaseRequest) -> web.Response:
        if "watch" in request.query:
            items.append({"metadata": {"name": "new"}})
            await changed.wait()
        return web.json_response({"metadata": {}, "items": items})

    monkeypatch.setattr(api, "SILENCE_S_MAX", 0.2)
    (tmp_path / "token").write_text("token")
    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    url = URL(f"http://127.0.0.1:{runner.addresses[0][1]}")
    async with HttpClient() as http, asyncio.TaskGroup() as tasks:
        kubernetes = api.Kubernetes(http, url, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), tmp_path / "token")
        mirror = api.Mirror(kubernetes, "/pods", Object, lambda old, new: changed.set())
        following = tasks.create_task(mirror.run())
        await asyncio.wait_for(changed.wait(), 40)
        following.cancel()
    await runner.cleanup()
    assert list(mirror.rows) == [("", "new")]


def test_setup_verifies_each_address_with_its_own_ca_and_name() -> None:
    endpoint = {
        "server": "https://proxy",
        "certificate-authority-data": base64.b64encode(b"proxy-ca").decode(),
        "tls-server-name": "kube.proxy",
    }
    through_proxy = {"Host": "https://proxy", "CACert": "proxy-ca", "TLSServerName": "kube.proxy"}
    assert connection_settings(endpoint, "cluster-ca", "") == through_proxy
    direct = {"Host": "https://api", "CACert": "cluster-ca\nproxy-ca"}
    assert connection_settings(endpoint, "cluster-ca", "https://api") == direct
