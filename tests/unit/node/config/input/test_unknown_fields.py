"""Clients compiled from Consul's types send the zero values of fields that Lictor does not know."""

from typing import Any

import pytest

from node.config.definitions.services_and_checks import ServiceDefinition
from node.config.input.config_entries import stored_entry
from node.config.input.consul_json import BadJson, convert
from raftstate.entries import BadEntry, check_entry

ZEROS: list[Any] = [None, "", 0, False, [], {}, "default", {"Enabled": False, "Type": ""}]


def service(extra: dict[str, Any]) -> ServiceDefinition:
    """Return a service that has the extra fields at every level."""
    proxy = {"Upstreams": [{"DestinationName": "db", "LocalBindPort": 1} | extra]} | extra
    connect = {"SidecarService": {"Proxy": proxy} | extra} | extra
    return convert({"Name": "web", "Check": {"TTL": "1m"} | extra, "Connect": connect} | extra, ServiceDefinition)


@pytest.mark.parametrize("name", ["AccessLogs", "EnvoyExtensions", "AddedNextYear"])
def test_an_unknown_field_is_accepted_only_with_a_zero_value(name: str) -> None:
    assert [service({name: zero}) for zero in ZEROS] == [service({})] * len(ZEROS)
    with pytest.raises(BadJson, match=f"unknown field '{name}'"):
        service({name: {"Enabled": True}})


@pytest.mark.parametrize("name", ["Prot", "Por", "Porrt", "Part", "xport"])
def test_a_misspelled_field_is_rejected_even_with_a_zero_value(name: str) -> None:
    with pytest.raises(BadJson, match=f"unknown field '{name}'"):
        convert({"Name": "web", name: 0}, ServiceDefinition)


@pytest.mark.parametrize("zero", ZEROS)
def test_an_entry_is_stored_without_its_unknown_zero_values(zero: Any) -> None:
    def entry(extra: dict[str, Any]) -> dict[str, Any]:
        body = {"Kind": "service-resolver", "Name": "web", "Subsets": {"v1": {"OnlyPassing": True} | extra}}
        return stored_entry(body | extra)[2]

    assert entry({"AddedNextYear": zero}) == entry({})
    with pytest.raises(BadEntry, match="unknown field"):  # replicas of all releases must agree
        check_entry("service-resolver", "web", {"AddedNextYear": zero})
