"""How a sidecar's registration determines its listen address."""

from pathlib import Path

import pytest

from node.processes.sidecar.public_address import PublicAddress, public_address
from node.processes.sidecar.registered import preserved_fields
from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.values.address import listen_address
from tests.support.api.http_api import serving

BIND = {"bind_address": "10.0.0.9"}


@pytest.mark.parametrize(
    ("config", "registered", "node", "expected"),
    [
        (BIND, "10.0.0.5", "10.0.0.1", "10.0.0.9"),
        ({}, "10.0.0.5", "10.0.0.1", "10.0.0.5"),
        ({}, "fd00::5", "10.0.0.1", "fd00::5"),
        ({}, "", "10.0.0.1", "0.0.0.0"),
        ({}, "", "fd00::1", "::"),
        ({}, "web.example", "10.0.0.1", "0.0.0.0"),
        ({}, "", "host-1.example", "0.0.0.0"),
        ({}, "0.0.0.0", "127.0.0.1", "127.0.0.1"),
        ({}, "", "127.0.0.1", "127.0.0.1"),
        ({}, "", "::1", "::1"),
        ({}, "", "", "127.0.0.1"),
    ],
)
def test_a_sidecar_listens_on_its_advertised_address(
    config: dict[str, object], registered: str, node: str, expected: str
) -> None:
    assert listen_address(resolve_settings(config).bind_address, registered, node) == expected


def test_the_registered_address_is_kept_when_the_sidecar_binds_elsewhere() -> None:
    config = {"bind_address": "172.17.0.2", "bind_port": 20100}
    assert public_address(config, "10.0.0.5", 443, "10.0.0.1") == PublicAddress("172.17.0.2", 20100, "10.0.0.5", 443)
    assert public_address({}, "", 0, "10.0.0.1") == PublicAddress("0.0.0.0", 0, "", 0)


@pytest.mark.parametrize(
    ("lan", "wan", "expected"),
    [("10.0.0.1", "fd00::1", "::"), ("10.0.0.1", "192.0.2.1", "0.0.0.0"), ("127.0.0.1", "fd00::1", "127.0.0.1")],
)
async def test_a_sidecar_also_listens_in_the_ip_family_of_the_wan_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lan: str, wan: str, expected: str
) -> None:
    monkeypatch.setattr("node.config.agent_options.HAS_IPV6", True)
    async with serving(tmp_path, address=lan, wan_address=wan) as node:
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
        async with node.http.get(f"{node.url}/v1/agent/service/web") as response:
            assert public_address({}, "", 0, response.headers["X-Lictor-Node-Address"]).host == expected


async def test_a_sidecar_keeps_its_registered_wan_address_but_not_the_generated_tags(tmp_path: Path) -> None:
    kept = {"TaggedAddresses": {"wan": {"Address": "192.0.2.1", "Port": 30001}}, "EnableTagOverride": True}
    async with serving(tmp_path) as node:
        sidecar = {"Address": "10.0.0.1", "Port": 20001, **kept}
        await node.put("/v1/agent/service/register", {"Name": "web", "Connect": {"SidecarService": sidecar}})
        preserved = preserved_fields(await node.get("/v1/agent/service/web-sidecar-proxy"))
    assert {key: preserved.get(key) for key in kept} == kept
