"""Validation of ``EnvoyExtensions``, and which services they apply to."""

from typing import Any

import pytest

from node.api.http.writes.protocols import violations
from raftstate.entries.checks import check_entry, check_new_entry
from raftstate.entries.extensions import external_authz_of
from raftstate.entries.schema import BadEntry

KIND = "service-defaults"
TARGET = {"Target": {"Service": {"Name": "authz"}}}


def entry(config: dict[str, Any], **arguments: Any) -> dict[str, Any]:
    extension = {"name": "builtin/ext-authz", "arguments": {"config": config, **arguments}}
    return check_new_entry(KIND, "api", {"envoy_extensions": extension})


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "either HttpService or GrpcService"),
        ({"HttpService": TARGET, "GrpcService": TARGET}, "either HttpService or GrpcService"),
        ({"GrpcService": {}}, "either Service or URI"),
        ({"GrpcService": {"Target": {"URI": "192.0.2.1:80"}}}, "for a remote server, use Service"),
        ({"GrpcService": {"Target": {"URI": "localhost:1", "Timeout": "soon"}}}, "Target.Timeout"),
        ({"GrpcService": TARGET, "StatusOnError": 200}, "not a supported error status"),
        ({"GrpcService": TARGET, "WithRequestBody": {"MaxRequestBytes": 1}}, "WithRequestBody"),
        ({"GrpcService": TARGET, "StatusOnErorr": 503}, "unknown field"),
        ({"GrpcService": TARGET | {"InitialMetadata": [{"Key": "a", "Value": "b\r\nc: d"}]}}, "control character"),
        ({"HttpService": TARGET | {"PathPrefix": "/a b"}}, "PathPrefix"),
        (
            {"HttpService": TARGET | {"AuthorizationRequest": {"AllowedHeaders": [{"SafeRegex": "("}]}}},
            "AllowedHeaders",
        ),
    ],
)
def test_invalid_arguments_are_named(config: dict[str, Any], message: str) -> None:
    with pytest.raises(BadEntry, match=message):
        entry(config)


def test_only_inbound_http_requests_can_be_authorized() -> None:
    with pytest.raises(BadEntry, match="must be inbound"):
        entry({"GrpcService": TARGET}, listener_type="outbound")
    protected = entry({"GrpcService": TARGET})
    assert "set Protocol to http" in violations({(KIND, "api"): protected}, ()).pop()
    assert not violations({(KIND, "api"): protected | {"Protocol": "http"}}, ())
    assert "that it protects" in violations({(KIND, "authz"): protected | {"Protocol": "http"}}, ()).pop()


def test_the_timeout_may_be_next_to_the_service() -> None:
    (server,) = external_authz_of("api", entry({"GrpcService": TARGET, "timeout": "0.25s"}), None)
    assert server.timeout_s == 0.25


def test_proxy_defaults_come_first_and_spare_their_server_and_tcp_services() -> None:
    shared = entry({"GrpcService": TARGET})
    own = entry({"HttpService": {"Target": {"URI": "[::1]:9000"}}})
    assert [item.server for item in external_authz_of("api", own, shared)] == ["authz", "[::1]:9000"]
    assert not external_authz_of("authz", None, shared)
    assert not external_authz_of("db", {"Protocol": "tcp"}, shared)
    assert external_authz_of("db", {"Protocol": "tcp", "Ports": [{"Name": "admin", "Protocol": "http"}]}, shared)


def test_replicas_reject_what_cannot_be_compiled() -> None:
    check_entry(KIND, "api", {"EnvoyExtensions": [{"Name": "", "Arguments": None}]})
    for arguments in (7, {}):
        with pytest.raises(BadEntry, match="builtin/ext-authz is invalid"):
            check_entry(KIND, "api", {"EnvoyExtensions": [{"Name": "builtin/ext-authz", "Arguments": arguments}]})
