"""The migration's check judges what was registered, and not what Consul's agents add to the catalog's rows."""

from typing import Any

import pytest

from cli.commands.migrate.check import _service_problem


def problem(proxy: dict[str, Any]) -> str:
    row = {"Kind": "connect-proxy", "ID": "p", "Service": "p", "Port": 21000, "Meta": {"consul-version": "1"}}
    return _service_problem(row | {"Proxy": {"DestinationServiceName": "web"} | proxy}, has_agent=True)


@pytest.mark.parametrize(
    "merged",
    [
        {"AccessLogs": {"Enabled": True}},
        {"EnvoyExtensions": [{"Name": "builtin/ext-authz", "Arguments": {"ProxyType": "connect-proxy"}}]},
        {"MutualTLSMode": "strict"},
        {"Upstreams": [{"DestinationName": "*", "CentrallyConfigured": True}]},
    ],
)
def test_settings_from_configuration_entries_do_not_block(merged: dict[str, Any]) -> None:
    assert problem(merged) == ""


def test_an_unsupported_registration_blocks() -> None:
    upstream = {"DestinationName": "db", "LocalBindSocketPath": "/run/db"}
    assert "LocalBindSocketPath is not supported" in problem({"Upstreams": [upstream]})
