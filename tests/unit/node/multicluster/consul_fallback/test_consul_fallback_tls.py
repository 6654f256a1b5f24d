"""The TLS settings of ``consul_fallback``, against a server that verifies clients."""

import ssl
from pathlib import Path

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from node.multicluster.consul_fallback.client import ConsulFallback
from node.security.tls.certificates import create_node_ca, issue_node_cert, node_names
from tests.support.consul.agent_files import agent_of, loaded


async def error_with(table: dict[str, str]) -> str:
    settings = loaded(agent_of({"consul_fallback": table}, dev=True)).consul_fallback
    fallback = ConsulFallback(settings, "dc1", acl_enabled=False)
    try:
        return (await fallback.errors()).get("", "")
    finally:
        await fallback.close()


async def test_each_error_names_the_setting_that_fixes_it(tmp_path: Path) -> None:
    async def datacenters(request: web.BaseRequest) -> web.Response:
        return web.json_response(["dc1"])

    create_node_ca(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "ca.pem")
    context.load_cert_chain(*issue_node_cert(tmp_path, "old", "server", "dc1"))
    context.verify_mode = ssl.CERT_REQUIRED
    server = RawTestServer(datacenters)
    await server.start_server(ssl=context)
    try:
        settings = {"address": f"https://127.0.0.1:{server.port}"}
        assert "ca_file" in await error_with(settings)
        settings["ca_file"] = str(tmp_path / "ca.pem")
        assert "server_name" in await error_with(settings)
        settings["server_name"] = node_names("old", "server", "dc1")[0]
        assert "cert_file" in await error_with(settings)
        cert_file, key_file = map(str, issue_node_cert(tmp_path, "new", "client", "dc1"))
        assert await error_with(settings | {"cert_file": cert_file, "key_file": key_file}) == ""
    finally:
        await server.close()
