"""What the clients of a current Consul send and expect."""

from pathlib import Path

import pytest

from raftstate.state.commands import SetCAConfig
from tests.support.api.http_api import serving

STORED = {"LeafCertTTL": "72h0m0s", "IntermediateCertTTL": "8760h0m0s", "PrivateKeyBits": 256}


@pytest.mark.parametrize(
    ("unchanged", "status"),
    [
        ({"IntermediateCertTTL": "8760h"}, 200),
        ({"intermediate_cert_ttl": "525600m", "private_key_bits": "256"}, 200),
        ({"IntermediateCertTTL": 8760 * 3600 * 10**9}, 200),
        ({"IntermediateCertTTL": "8761h"}, 400),
    ],
)
async def test_the_ca_accepts_its_own_settings_in_any_spelling(unchanged: dict, status: int, tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        (await node.backend.apply(SetCAConfig(config=STORED))).unwrap()
        await node.put("/v1/connect/ca/configuration", {"Config": {"LeafCertTTL": "36h", **unchanged}}, status=status)
        stored = (await node.get("/v1/connect/ca/configuration"))["Config"]
        assert stored == (STORED | {"LeafCertTTL": "36h"} if status == 200 else STORED)


async def test_a_gateway_has_a_proxy_field_and_a_plain_service_has_none(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": "ingress-gateway", "Port": 8443})
        await node.put("/v1/agent/service/register", {"Name": "web"})
        assert ["Proxy" in await node.get(f"/v1/agent/service/{name}") for name in ("edge", "web")] == [True, False]
