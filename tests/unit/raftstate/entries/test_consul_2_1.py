"""Validation of the fields that Consul 2.1 added, and their handling in a cluster with older releases."""

from typing import Any

import pytest

from raftstate.entries.checks import check_entry, check_new_entry
from raftstate.entries.schema import BadEntry
from raftstate.entries.upstream_limits import gateway_limits, limits_by_service
from raftstate.model.values.input_warnings import WarningsTo

OWN = {"Name": "own", "Port": 1, "TLS": {"Certificates": [{"Name": "site"}], "MinVersion": "TLSv1_2"}}
RELAYED = {"Name": "relayed", "Port": 2, "Protocol": "tcp", "TLS": {"Mode": "passthrough"}}
PLAIN = {"Name": "plain", "Port": 3}


@pytest.mark.parametrize(
    ("kind", "entry", "message"),
    [
        ("mesh", {"TLS": {"Incoming": {"ECDHCurves": ["p256"]}}}, "'p256' is not one of"),
        (
            "mesh",
            {"TLS": {"Incoming": {"ECDHCurves": ["P-384"]}, "Outgoing": {"ECDHCurves": ["P-256"]}}},
            "in common",
        ),
        ("api-gateway", {"TLS": {"Enable": True}}, "unknown field"),
        ("api-gateway", {"TLS": {"TLSMinVersion": "1.3"}}, "TLS.TLSMinVersion"),
        ("api-gateway", {"TLS": {"SDS": {"ClusterName": "sds"}}}, "SDS is not supported"),
        ("api-gateway", {"Defaults": {"MaxConnections": -1}}, "must not be negative"),
    ],
)
def test_invalid_settings_are_named(kind: str, entry: dict[str, Any], message: str) -> None:
    with pytest.raises(BadEntry, match=message):
        check_new_entry(kind, "mesh", entry)


def test_what_older_releases_stored_unchecked_stays_valid() -> None:
    check_entry("api-gateway", "edge", {"TLS": {"enabled": False, "CipherSuites": None}, "Listeners": [PLAIN]})
    limits = {"MaxConections": 5}
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        check_new_entry("http-route", "shop", {"Rules": [{"Services": [{"Name": "shop", "Limits": limits}]}]})
    assert "the limits of 'shop' have no effect: MaxConections: unknown field" in warnings[0]
    assert gateway_limits(limits) == {}


def test_the_lowest_limit_of_a_service_applies() -> None:
    routes = [("shop", gateway_limits({"max_connections": count})) for count in (9, 0, "4")]
    assert limits_by_service(routes) == {"shop": {"MaxConnections": 4}}
