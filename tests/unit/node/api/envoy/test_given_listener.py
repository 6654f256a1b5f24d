"""A custom public listener from ``proxy-defaults`` keeps its additions and cannot remove authorization."""

import json
from typing import Any

import msgspec

from node.api.envoy import messages, types
from node.api.envoy.resources import Resources, resources
from raftstate.model.rows.intention import Intention
from tests.support.envoy.xds import make_snapshot

FILTER_NAMES = ["forged-headers", types.REQUEST_VIEW, types.HTTP_RBAC, "logins", "router"]
MANAGER = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
ALLOWED = Intention(source_name="web", destination_name="backend", action="allow")


def filters(given: dict[str, Any], protocol: str) -> list[dict[str, Any]]:
    snapshot = make_snapshot(ALLOWED, protocol=protocol)
    own = msgspec.structs.replace(snapshot.self, config={"envoy_public_listener_json": json.dumps(given)})
    listener = resources(msgspec.structs.replace(snapshot, self=own))[types.LISTENER][types.MESH_LISTENER]
    chain = listener["filter_chains"][0]
    assert chain["transport_socket"]["typed_config"]["require_client_certificate"]
    found: list[dict[str, Any]] = chain["filters"]
    return found


def test_authorization_precedes_custom_tcp_filters() -> None:
    found = filters({"filter_chains": [{"filters": [{"name": "mine"}]}]}, "tcp")
    assert [one["name"].partition(":")[0] for one in found] == [
        "peer",
        types.REVOKED_RBAC,
        types.NETWORK_RBAC,
        "mine",
    ]


def test_a_custom_connection_manager_gets_authorization_and_path_normalization() -> None:
    theirs = {"@type": MANAGER, "normalize_path": False, "server_name": "mine", "http_filters": [{"name": "router"}]}
    manager = filters({"filter_chains": [{"filters": [{"name": "http", "typed_config": theirs}]}]}, "http")[-1]
    config = manager["typed_config"]
    assert config["server_name"] == "mine"
    assert config["normalize_path"] is True
    assert [one["name"].partition(":")[0] for one in config["http_filters"]] == FILTER_NAMES


def test_custom_tcp_filters_cannot_replace_request_authorization() -> None:
    (*_, last) = filters({"filter_chains": [{"filters": [{"name": "mine"}]}]}, "http")
    assert last["typed_config"]["@type"] == MANAGER


TRACING = {
    "@type": f"{MANAGER}.Tracing",
    "provider": {
        "name": "envoy.tracers.zipkin",
        "typed_config": {
            "@type": "type.googleapis.com/envoy.config.trace.v3.ZipkinConfig",
            "collector_cluster": "collector",
            "collector_endpoint": "/api/v2/spans",
        },
    },
}
LUA = {"@type": "type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua", "inline_code": "--"}
ROUTER = {"@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router"}
CLUSTER = {
    "@type": "type.googleapis.com/envoy.config.cluster.v3.Cluster",
    "name": "mine",
    "connectTimeout": "15s",
    "loadAssignment": {"clusterName": "mine", "endpoints": []},
}


def made(config: dict[str, Any]) -> Resources:
    """Return what Envoy is sent, in the form of its messages."""
    snapshot = make_snapshot(ALLOWED, protocol="http")
    own = msgspec.structs.replace(snapshot.self, config={key: json.dumps(value) for key, value in config.items()})
    found = resources(msgspec.structs.replace(snapshot, self=own))
    for url, rows in found.items():
        for row in rows.values():
            messages.encode(url, row)
    return found


def test_any_envoy_extension_can_be_configured() -> None:
    made({"envoy_listener_tracing_json": TRACING})
    theirs = {"@type": MANAGER, "http_filters": [{"name": "lua", "typed_config": LUA}]}
    made({"envoy_public_listener_json": {"filter_chains": [{"filters": [{"name": "http", "typed_config": theirs}]}]}})


def test_fields_may_use_protobuf_json_names() -> None:
    theirs = {
        "@type": MANAGER,
        "normalizePath": False,
        "serverName": "mine",
        "httpFilters": [{"name": "router", "typedConfig": ROUTER}],
    }
    chains = [{"filters": [{"name": "http", "typedConfig": theirs}]}]
    given = {"perConnectionBufferLimitBytes": 9000, "filterChains": chains, "address": {"pipe": {"path": "/nowhere"}}}
    found = made({"envoy_public_listener_json": given, "envoy_local_cluster_json": CLUSTER})
    listener = found[types.LISTENER][types.MESH_LISTENER]
    assert listener["per_connection_buffer_limit_bytes"] == 9000
    assert "socket_address" in listener["address"]
    config = listener["filter_chains"][0]["filters"][-1]["typed_config"]
    assert (config["server_name"], config["normalize_path"]) == ("mine", True)
    assert [one["name"].partition(":")[0] for one in config["http_filters"]] == FILTER_NAMES
    assert found[types.CLUSTER][types.LOCAL_APP]["connect_timeout"] == "15s"
