"""Rate limiting of ingress clients at a gateway."""

import pytest

from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_limits import RequestLimit, RequestLimits
from raftstate.model.proxy.sidecar import GatewayListener
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Mirror, gateway, to_all
from tests.support.sidecars.agentless import Mesh

pytestmark = pytest.mark.external


@pytest.mark.parametrize("version", ["--http1.1", "--http2-prior-knowledge"])
async def test_each_client_has_its_own_limit_despite_spoofed_headers(version: str) -> None:
    limit = RequestLimit(0.0001, 2, Match(path_prefix="/shop"), per="client")
    with serving_http(Mirror) as port:
        async with Mesh() as mesh:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            async with gateway(mesh) as edge:
                listener = GatewayListener(trusted_proxies=("127.0.0.1",))
                await edge.serve({("http-route", "site"): to_all("site")}, {"site": site}, listener)
                await edge.member.push(limits=(RequestLimits("request-limits 'edge'", (limit,), shared=True),))

                async def ask(client: str, path: str = "/shop") -> int:
                    return (await edge.curl(path, version, "-H", f"X-Forwarded-For: 9.9.9.9, {client}"))[0]

                assert [await ask("192.0.2.1") for _ in range(3)] == [200, 200, 429]
                assert edge.member.sidecar.report().error == ""
                assert await ask("192.0.2.2") == 200
                assert await ask("192.0.2.1", "/") == 200, "the limit is on other paths"
                _, _, body = await edge.curl("/shop", version, "-i", "-H", "X-Forwarded-For: 192.0.2.1")
                assert "\nretry-after: 3600\r\n" in body
                assert '{"error": "too many requests"}' in body, "nobody outside learns names"
                (refused,) = edge.member.sidecar.report().traffic
                assert (refused.source, refused.destination, refused.refusals) == ("edge", "site", 2)
                assert refused.refused_by.reason == "limited"
                assert "0.0001 requests a second for each client to /shop, by request-limits 'edge'" in (
                    refused.refused_by.text
                )
                await edge.member.push(limits=())
                assert await ask("192.0.2.1") == 200
