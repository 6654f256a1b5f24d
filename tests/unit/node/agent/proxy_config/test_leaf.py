"""The SPIFFE IDs of leaf certificates."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from node.security.tls import certificates as pki
from tests.support.api.http_api import serving
from tests.support.nodes.federation import federation


async def test_an_id_that_peers_may_reject_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with serving(tmp_path) as node:
        for service in ("web-1.api_x", "my service", "a~b"):
            leaf = await node.get(f"/v1/agent/connect/ca/leaf/{service}")
            assert leaf["Service"] == service
    told = [line for line in caplog.messages if "SPIFFE ID of" in line]
    assert ["'my service'" in told[0], "'a~b'" in told[1], len(told)] == [True, True, 2]


async def test_a_saved_leaf_is_replaced_only_if_the_datacenter_was_renamed(tmp_path: Path) -> None:
    path = "/v1/agent/connect/ca/leaf/web"
    async with federation(tmp_path, datacenters=1) as fed:
        cluster = fed["dc1"]
        saved = await cluster.get(path)
        await cluster.stop()
        await cluster.start()
        assert (await cluster.get(path))["SerialNumber"] == saved["SerialNumber"]
        await cluster.stop()
        cluster.config = replace(cluster.config, datacenter="dc2")
        for file in cluster.config.tls_dir.glob("server-1*.pem"):
            file.unlink()
        pki.ensure_local_pki(cluster.config)
        await cluster.start()
        assert (await cluster.get(path))["ServiceURI"].endswith("/dc/dc2/svc/web")
