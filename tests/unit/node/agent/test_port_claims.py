"""Who owns a local port that two sidecars have registered."""

import msgspec
import pytest

from node.agent.port_claims import PortClaims
from node.config.definitions.services_and_checks import ServiceDefinition
from raftstate.model.rows.catalog import ServiceInstance


def sidecar(name: str, address: str = "") -> ServiceInstance:
    upstream = {"DestinationName": "db", "LocalBindPort": 21000, "LocalBindAddress": address}
    proxy = {"DestinationServiceName": name, "DestinationServiceID": name, "Upstreams": [upstream]}
    return msgspec.convert({"Name": name, "Kind": "connect-proxy", "Proxy": proxy}, ServiceDefinition).to_row("n")


def register(claims: PortClaims, row: ServiceInstance, *, is_isolated: bool = False) -> dict[str, int]:
    return claims.put(row, claims.ranks(row, {}, is_bound=False), is_isolated=is_isolated)


def test_the_order_of_loading_does_not_change_the_owner() -> None:
    first, restarted = PortClaims(), PortClaims()
    saved = [(row, register(first, row)) for row in (sidecar("web"), sidecar("aaa", "localhost"))]
    for row, ranks in reversed(saved):
        restarted.put(row, ranks, is_isolated=False)
    register(restarted, sidecar("late"))
    assert restarted.conflict("web") == ""
    assert "of web" in restarted.conflict("aaa")
    restarted.drop("web")
    assert restarted.conflict("aaa") == ""
    assert "of aaa" in restarted.conflict("late")


@pytest.mark.parametrize(("address", "is_isolated"), [("127.0.0.2", False), ("", True)])
def test_another_address_or_namespace_is_no_conflict(address: str, is_isolated: bool) -> None:
    claims = PortClaims()
    register(claims, sidecar("web", address), is_isolated=is_isolated)
    register(claims, sidecar("job"))
    assert claims.conflict("job") == ""


def test_after_an_upgrade_the_sidecar_that_has_the_port_keeps_it() -> None:
    claims, web = PortClaims(), sidecar("web")
    claims.put(sidecar("aaa"), {}, is_isolated=False)
    ranks = claims.put(web, {}, is_isolated=False)
    assert claims.conflict("aaa") == claims.conflict("web") == ""
    claims.put(web, claims.ranks(web, ranks, is_bound=True), is_isolated=False)
    assert "of web" in claims.conflict("aaa")
