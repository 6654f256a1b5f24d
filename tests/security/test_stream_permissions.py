"""A sidecar's stream carries its service's private key, so every way to open one needs that service's permission."""

from pathlib import Path

import pytest

from raftstate.model.proxy.sidecar_headers import REPLACED_HEADER
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.permissions import Grant, all_but, only

WEB, PROXY = Grant.of("service:write web"), Grant.of("service:write proxy")
SIDECAR = {
    "Name": "proxy",
    "Port": 21000,
    "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "web"},
}


@pytest.mark.parametrize(
    ("body", "is_replaced"),
    [
        pytest.param(SIDECAR | {"Kind": "connect-proxy"}, False, id="as a sidecar sends it"),
        pytest.param(SIDECAR, False, id="without a kind"),
        pytest.param(SIDECAR | {"Kind": "connect-proxy"}, True, id="a replaced process"),
        pytest.param({"Name": "proxy"}, True, id="a replaced process that names no service"),
    ],
)
async def test_a_stream_needs_write_access_to_its_service(tmp_path: Path, body: dict, is_replaced: bool) -> None:
    async with guarded(tmp_path) as node:
        registered = [SIDECAR | {"Kind": "connect-proxy"}] if is_replaced else []
        for definition in ({"Name": "web", "Port": 80}, *registered):
            assert (await ask(node, "PUT", "/v1/agent/service/register", ROOT, json=definition))[0] == 200
        for rules, status in ((all_but(WEB), 403), (all_but(PROXY), 403), (only(WEB, PROXY), 200)):
            headers = {
                "X-Consul-Token": await token_with(node.backend, rules),
                REPLACED_HEADER: str(int(is_replaced)),
            }
            url = f"{node.url}/v1/agent/connect/proxy/proxy/stream"
            async with node.http.post(url, json=body, headers=headers) as stream:
                assert stream.status == status
