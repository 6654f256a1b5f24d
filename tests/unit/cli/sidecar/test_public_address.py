"""How a sidecar's registration determines its listen address."""

from __future__ import annotations

import pytest

from cli.sidecar.public_address import PublicAddress, public_address
from raftstate.model.address import listen_address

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
    assert listen_address(config, registered, node) == expected


def test_the_registered_address_is_kept_when_the_sidecar_binds_elsewhere() -> None:
    config = {"bind_address": "172.17.0.2", "bind_port": 20100}
    assert public_address(config, "10.0.0.5", 443, "10.0.0.1") == PublicAddress("172.17.0.2", 20100, "10.0.0.5", 443)
    assert public_address({}, "", 0, "10.0.0.1") == PublicAddress("0.0.0.0", 0, "", 0)
