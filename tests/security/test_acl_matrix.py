"""Every endpoint succeeds with its minimum ACL permissions and is denied without them."""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.api.http.endpoints.table import routes_by_name
from node.api.http.requests.context import OPEN, HttpOptions
from node.backend.acl.commands import STATE_DEPENDENT_PERMISSIONS, STATIC_PERMISSIONS
from node.backend.protocol.wire import ACL_COMMANDS, SERVERS_ONLY
from node.config.explain import NodeSettings
from node.config.resolve import Rank, Source, resolve
from raftstate.model.rows.cluster_settings import ClusterSettings
from raftstate.state.families import handlers, write_permission
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node
from tests.support.api.permissions import Grant, all_but, grants_in

KEY = base64.b64encode(b"v").decode()
AGENT_R, AGENT_W = 'agent "n1" { policy = "read" }', 'agent "n1" { policy = "write" }'
NODE_W, WEB_R = 'node "n1" { policy = "write" }', 'service "web" { policy = "read" }'
WEB_W = 'service "web" { policy = "write" }'
ALL_R = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
SERVICES_R = 'service_prefix "" { policy = "read" }'
CALL = {"Target": "web", "ClientCertURI": "spiffe://x/ns/default/dc/dc1/svc/a"}
OP_R, OP_W, ACL_R, ACL_W = 'operator = "read"', 'operator = "write"', 'acl = "read"', 'acl = "write"'
INTENT_R, INTENT_W = 'service "web" { intentions = "read" }', 'service "web" { intentions = "write" }'
PROXY_R = 'service "web-sidecar-proxy" { policy = "read" }'
UUID = "00000000-0000-4000-8000-000000000001"
INTENTION = {"SourceName": "app", "DestinationName": "web", "Action": "allow"}
SOURCES = [{"Name": "a", "Action": "allow"}]
REVOKED = {"Kind": "service", "Value": "gone"}
BATCH = [{"KV": {"Key": "k/1", "Value": KEY}}]
ROLES = [{"Role": {"Name": "r"}}, {"Policy": {"Name": "p"}}]
TXN = [{"KV": {"Verb": "set", "Key": "k/1", "Value": KEY}}]
QUERY = {"Name": "q", "Service": {"Service": "web"}}
SIDECAR = {"Name": "proxy", "Port": 83, "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "web-1"}}
NEW_NODE = {"Node": "ext", "Address": "10.0.0.9", "Service": {"Service": "db"}}
SYNC_W = 'node "k8s-sync-prod" { policy = "write" } service "k8s-sync-prod" { policy = "write" }'
EXT_W = 'node "ext" { policy = "write" } service "db" { policy = "write" }'

REFUSED: list[tuple[str, str, Any, str]] = [
    # (method and pattern, path and query, body, rules that are enough)
    ("GET /v1/agent/self", "", None, AGENT_R),
    ("GET /v1/mesh/ports", "", None, AGENT_R),
    ("POST /v1/peering/token", "", {"PeerName": "eu"}, 'peering = "write"'),
    ("POST /v1/peering/establish", "", {"PeerName": "eu", "PeeringToken": "x"}, 'peering = "write"'),
    ("DELETE /v1/peering/{name}", "/v1/peering/eu", None, 'peering = "write"'),
    ("GET /v1/peering/{name}", "/v1/peering/eu", None, 'peering = "read"'),
    ("GET /v1/peerings", "", None, 'peering = "read"'),
    ("GET /v1/exported-services", "", None, 'mesh = "read"'),
    ("GET /v1/imported-services", "", None, 'mesh = "read"'),
    ("GET /v1/agent/host", "", None, OP_R),
    ("GET /v1/agent/version", "", None, AGENT_R),
    ("PUT /v1/agent/reload", "", None, AGENT_W),
    ("PUT /v1/agent/leave", "", None, AGENT_W),
    ("PUT /v1/agent/join/{address}", "/v1/agent/join/10.0.0.1", None, AGENT_W),
    ("PUT /v1/agent/force-leave/{node}", "/v1/agent/force-leave/n9", None, OP_W),
    ("GET /v1/agent/jobs", "", None, AGENT_R),
    ("GET /v1/agent/metrics", "", None, AGENT_R),
    ("PUT /v1/agent/token/{kind}", "/v1/agent/token/dns", {"Token": UUID}, AGENT_W),
    ("GET /v1/agent/service/{id}", "/v1/agent/service/web-1", None, WEB_R),
    ("PUT /v1/agent/service/register", "", {"Name": "web", "ID": "web-2"}, WEB_W),
    ("PUT /v1/agent/service/deregister/{id}", "/v1/agent/service/deregister/web-1", None, WEB_W),
    ("PUT /v1/agent/service/maintenance/{id}", "/v1/agent/service/maintenance/web-1?enable=true", None, WEB_W),
    ("PUT /v1/agent/maintenance", "/v1/agent/maintenance?enable=true", None, NODE_W),
    ("GET /v1/agent/health/service/id/{id}", "/v1/agent/health/service/id/web-1", None, WEB_R),
    ("GET /v1/agent/health/service/name/{name}", "/v1/agent/health/service/name/web", None, WEB_R),
    ("PUT /v1/agent/check/register", "", {"Name": "c", "TTL": "30s", "ServiceID": "web-1"}, WEB_W),
    ("PUT /v1/agent/check/deregister/{id}", "/v1/agent/check/deregister/service:web-1", None, WEB_W),
    ("PUT /v1/agent/check/pass/{id}", "/v1/agent/check/pass/service:web-1", None, WEB_W),
    ("PUT /v1/agent/check/warn/{id}", "/v1/agent/check/warn/node-check", None, NODE_W),
    ("PUT /v1/agent/check/fail/{id}", "/v1/agent/check/fail/service:web-1", None, WEB_W),
    ("PUT /v1/agent/check/update/{id}", "/v1/agent/check/update/service:web-1", {"Status": "passing"}, WEB_W),
    ("GET /v1/agent/connect/ca/leaf/{service}", "/v1/agent/connect/ca/leaf/web", None, WEB_W),
    ("GET /v1/agent/connect/startup/{service}", "/v1/agent/connect/startup/web", None, WEB_W),
    ("POST /v1/agent/connect/authorize", "", CALL, WEB_W),
    ("PUT /v1/agent/connect/authorize", "", CALL, WEB_W),
    ("PUT /v1/agent/connect/answer/{id}", "/v1/agent/connect/answer/web-1", None, WEB_W),
    ("PUT /v1/agent/connect/dns/{id}", "/v1/agent/connect/dns/web-1", {}, WEB_W),
    ("GET /v1/agent/connect/applied/{id}", "/v1/agent/connect/applied/web-1", None, WEB_W),
    ("PUT /v1/agent/connect/upstreams/{id}", "/v1/agent/connect/upstreams/web-1", [], WEB_W),
    ("GET /v1/internal/kubernetes/clusters", "", None, WEB_R),
    ("GET /v1/internal/kubernetes/pods/{cluster}", "/v1/internal/kubernetes/pods/prod", None, SERVICES_R),
    ("GET /v1/internal/kubernetes/services", "", None, SERVICES_R),
    ("PUT /v1/internal/kubernetes/services", "", {"Cluster": "prod"}, SYNC_W),
    ("PUT /v1/internal/service-cluster-ips", "", {"Service": "web", "Cluster": "prod"}, 'mesh = "write"'),
    ("PUT /v1/internal/service-virtual-ip", "", {"Service": "web"}, 'mesh = "write"'),
    ("PUT /v1/catalog/register", "", NEW_NODE, EXT_W),
    ("PUT /v1/catalog/deregister", "", {"Node": "n1", "ServiceID": "web-1"}, WEB_W),
    ("POST /v1/connect/intentions", "", INTENTION, INTENT_W),
    ("GET /v1/connect/intentions/exact", "?source=a&destination=web", None, INTENT_R),
    ("PUT /v1/connect/intentions/exact", "?source=b&destination=web", {"Action": "deny"}, INTENT_W),
    ("DELETE /v1/connect/intentions/exact", "?source=a&destination=web", None, INTENT_W),
    ("GET /v1/connect/intentions/match", "?by=destination&name=web", None, INTENT_R),
    ("GET /v1/connect/intentions/check", "?source=a&destination=web", None, WEB_R),
    ("GET /v1/connect/intentions/{id}", "/v1/connect/intentions/{intention}", None, INTENT_R),
    ("PUT /v1/connect/intentions/{id}", "/v1/connect/intentions/{intention}", {"Action": "deny"}, INTENT_W),
    ("DELETE /v1/connect/intentions/{id}", "/v1/connect/intentions/{intention}", None, INTENT_W),
    ("GET /v1/connect/ca/configuration", "", None, OP_R),
    ("PUT /v1/connect/ca/configuration", "", {"Config": {"LeafCertTTL": "72h"}}, OP_W),
    ("GET /v1/connect/ca/external", "", None, OP_R),
    ("PUT /v1/connect/ca/external", "", {"Chain": "pem"}, OP_W),
    ("DELETE /v1/connect/ca/external", "", None, OP_W),
    ("PUT /v1/connect/ca/external/csr", "", {}, OP_W),
    ("PUT /v1/connect/ca/rotate", "", None, OP_W),
    ("GET /v1/connect/revocations", "", None, OP_R),
    ("PUT /v1/connect/revocations", "", REVOKED, OP_W),
    ("DELETE /v1/connect/revocations", "?kind=service&value=gone", None, OP_W),
    ("GET /v1/operator/raft/configuration", "", None, OP_R),
    ("DELETE /v1/operator/raft/peer", "?id=x", None, OP_W),
    ("PUT /v1/operator/raft/peer", "?id=x&address=10.0.0.1:8300", None, OP_W),
    ("POST /v1/operator/raft/transfer-leader", "", None, OP_W),
    ("PUT /v1/operator/raft/transfer-leader", "", None, OP_W),
    ("PUT /v1/operator/join-token", "", {"Role": "client"}, OP_W),
    ("GET /v1/operator/federation", "/v1/operator/federation", None, 'operator = "read"'),
    ("PUT /v1/operator/federation/promote", "/v1/operator/federation/promote", None, OP_W),
    ("PUT /v1/operator/federation/replicate", "/v1/operator/federation/replicate", None, OP_W),
    ("GET /v1/operator/federation/discarded", "/v1/operator/federation/discarded", None, 'acl = "read"'),
    ("DELETE /v1/operator/federation/discarded", "/v1/operator/federation/discarded", None, 'acl = "write"'),
    ("PUT /v1/operator/acme/renew/{name}", "/v1/operator/acme/renew/shop", None, OP_W),
    ("GET /v1/operator/migration", "", None, OP_R),
    *((f"GET /v1/internal/migration/{x}", "", None, f"{OP_W} {ACL_W}") for x in ("nodes", "tokens", "sidecars")),
    *((f"PUT /v1/internal/migration/{name}", "", None, f"{OP_W} {ACL_W}") for name in ("report", "write")),
    ("GET /v1/operator/keys", "", None, OP_R),
    *((f"PUT /v1/operator/keys/{verb}", "", None, OP_W) for verb in ("rotate", "retire", "secure")),
    ("PUT /v1/operator/keys/import", "", {"Keys": KEY}, OP_W),
    ("PUT /v1/operator/keys/recovery", "", {"PublicKey": KEY}, ACL_W),
    ("GET /v1/operator/keys/exposed", "", None, ACL_R),
    *((f"GET /v1/operator/audit-log{verb}", "", None, f"{OP_R} {ACL_R}") for verb in ("", "/verify")),
    ("GET /v1/snapshot/status", "", None, ACL_W),
    ("PUT /v1/snapshot/failure", "", None, ACL_W),
    ("PUT /v1/snapshot/status", "", None, ACL_W),
    ("GET /v1/operator/host-tokens", "", None, ACL_R),
    ("GET /v1/operator/join-tokens", "", None, OP_R),
    ("DELETE /v1/operator/join-token/{name}", "/v1/operator/join-token/pool", None, OP_W),
    ("PUT /v1/operator/expel/{node}", "/v1/operator/expel/gone", None, OP_W),
    ("GET /v1/operator/node-ca", "", None, OP_R),
    ("PUT /v1/agent/service-token", "", {"Service": "web", "HostToken": ""}, AGENT_W),
    ("PUT /v1/operator/node-ca/https-certificate", "", {"CSR": ""}, OP_W),
    ("PUT /v1/operator/node-ca/rotate", "", None, OP_W),
    ("PUT /v1/operator/node-ca/replace-leaked", "", None, OP_W),
    ("GET /v1/operator/autopilot/health", "", None, OP_R),
    ("GET /v1/operator/autopilot/state", "", None, OP_R),
    ("GET /v1/operator/autopilot/configuration", "", None, OP_R),
    ("PUT /v1/operator/autopilot/configuration", "", {}, OP_W),
    ("GET /v1/operator/callers", "", None, OP_R),
    ("GET /v1/agent/settings", "", None, AGENT_R),
    ("PUT /v1/operator/settings", "", {"Name": "dns_domain", "Value": "mesh"}, ACL_W),
    ("PUT /v1/operator/upgrade/finalize", "", None, OP_W),
    ("GET /v1/operator/new-defaults", "", None, OP_R),
    ("GET /v1/operator/usage", "", None, OP_R),
    ("PUT /v1/operator/debug/partition", "", {"Peers": []}, OP_W),
    ("PUT /v1/operator/debug/slow", "", {}, OP_W),
    ("PUT /v1/operator/debug/stall", "", {"Seconds": 0.01}, OP_W),
    ("GET /v1/kv/{key}", "/v1/kv/k/1", None, 'key "k/1" { policy = "read" }'),
    ("PUT /v1/kv/{key}", "/v1/kv/k/1", "v", 'key_prefix "k/" { policy = "write" }'),
    ("DELETE /v1/kv/{key}", "/v1/kv/k/1", None, 'key "k/1" { policy = "write" }'),
    ("PUT /v1/session/create", "", {}, 'session "n1" { policy = "write" }'),
    ("PUT /v1/session/destroy/{id}", "/v1/session/destroy/{session}", None, 'session "n1" { policy = "write" }'),
    ("PUT /v1/session/renew/{id}", "/v1/session/renew/{session}", None, 'session "n1" { policy = "write" }'),
    ("PUT /v1/batch/check", "", BATCH, 'key "k/1" { policy = "write" }'),
    ("PUT /v1/batch/secrets", "", BATCH, 'key "k/1" { policy = "write" }'),
    ("PUT /v1/batch", "", BATCH, 'key "k/1" { policy = "write" }'),
    ("PUT /v1/batch", "", [{"Intention": INTENTION}], INTENT_W),
    ("PUT /v1/batch", "", ROLES, ACL_W),
    ("PUT /v1/event/fire/{name}", "/v1/event/fire/deploy", None, 'event "deploy" { policy = "write" }'),
    ("PUT /v1/config", "", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}, WEB_W),
    ("PUT /v1/config", "", {"Kind": "proxy-defaults", "Name": "global"}, 'mesh = "write"'),
    ("PUT /v1/config", "", {"Kind": "service-intentions", "Name": "web", "Sources": SOURCES}, INTENT_W),
    ("GET /v1/config/{kind}/{name}", "/v1/config/service-defaults/web", None, WEB_R),
    ("DELETE /v1/config/{kind}/{name}", "/v1/config/service-defaults/web", None, WEB_W),
    ("GET /v1/canary/{service}", "/v1/canary/web", None, WEB_R),
    ("PUT /v1/canary/{service}", "/v1/canary/web", {"To": "version=v2"}, WEB_W),
    ("POST /v1/canary/{service}", "/v1/canary/web", {"Action": "abort"}, WEB_W),
    ("DELETE /v1/canary/{service}", "/v1/canary/web", None, WEB_W),
    ("GET /v1/discovery-chain/{service}", "/v1/discovery-chain/web", None, WEB_R),
    ("POST /v1/discovery-chain/{service}", "/v1/discovery-chain/web", None, WEB_R),
    ("GET /v1/catalog/gateway-services/{gateway}", "/v1/catalog/gateway-services/web", None, WEB_R),
    ("GET /v1/coordinate/node/{node}", "/v1/coordinate/node/n1", None, 'node "n1" { policy = "read" }'),
    ("PUT /v1/coordinate/update", "", {"Node": "n1"}, NODE_W),
    ("GET /v1/snapshot", "", None, ACL_W),
    ("PUT /v1/snapshot", "", None, ACL_W),
    ("GET /v1/acl/tokens", "", None, ACL_R),
    ("PUT /v1/acl/token", "", {"Description": "x"}, ACL_W),
    ("PUT /v1/acl/token/{id}/clone", "/v1/acl/token/{token}/clone", {}, ACL_W),
    ("GET /v1/acl/token/{id}", "/v1/acl/token/{token}", None, ACL_R),
    ("PUT /v1/acl/token/{id}", "/v1/acl/token/{token}", {}, ACL_W),
    ("DELETE /v1/acl/token/{id}", "/v1/acl/token/{token}", None, ACL_W),
    ("GET /v1/acl/policies", "", None, ACL_R),
    ("PUT /v1/acl/policy", "", {"Name": "p"}, ACL_W),
    ("GET /v1/acl/policy/name/{name}", "/v1/acl/policy/name/global-management", None, ACL_R),
    ("GET /v1/acl/policy/{id}", f"/v1/acl/policy/{UUID}", None, ACL_R),
    ("PUT /v1/acl/policy/{id}", f"/v1/acl/policy/{UUID}", {"Name": "p"}, ACL_W),
    ("DELETE /v1/acl/policy/{id}", f"/v1/acl/policy/{UUID}", None, ACL_W),
    ("GET /v1/acl/roles", "", None, ACL_R),
    ("PUT /v1/acl/role", "", {"Name": "r"}, ACL_W),
    ("GET /v1/acl/role/name/{name}", "/v1/acl/role/name/r", None, ACL_R),
    ("GET /v1/acl/role/{id}", f"/v1/acl/role/{UUID}", None, ACL_R),
    ("PUT /v1/acl/role/{id}", f"/v1/acl/role/{UUID}", {"Name": "r"}, ACL_W),
    ("DELETE /v1/acl/role/{id}", f"/v1/acl/role/{UUID}", None, ACL_W),
    ("GET /v1/acl/auth-methods", "", None, ACL_R),
    ("PUT /v1/acl/auth-method", "", {"Name": "m", "Type": "jwt"}, ACL_W),
    ("GET /v1/acl/auth-method/{name}", "/v1/acl/auth-method/m", None, ACL_R),
    ("PUT /v1/acl/auth-method/{name}", "/v1/acl/auth-method/m", {"Type": "jwt"}, ACL_W),
    ("DELETE /v1/acl/auth-method/{name}", "/v1/acl/auth-method/m", None, ACL_W),
    ("GET /v1/acl/binding-rules", "", None, ACL_R),
    ("PUT /v1/acl/binding-rule", "", {"AuthMethod": "m"}, ACL_W),
    ("GET /v1/acl/binding-rule/{id}", f"/v1/acl/binding-rule/{UUID}", None, ACL_R),
    ("PUT /v1/acl/binding-rule/{id}", f"/v1/acl/binding-rule/{UUID}", {"AuthMethod": "m"}, ACL_W),
    ("DELETE /v1/acl/binding-rule/{id}", f"/v1/acl/binding-rule/{UUID}", None, ACL_W),
    ("GET /v1/acl/templated-policies", "", None, ACL_R),
    ("GET /v1/acl/templated-policy/name/{name}", "/v1/acl/templated-policy/name/builtin/dns", None, ACL_R),
    ("POST /v1/acl/templated-policy/preview/{name}", "/v1/acl/templated-policy/preview/builtin/dns", {}, ACL_R),
    ("GET /v1/mesh/why", "?source=web&destination=web", None, WEB_R),
    ("GET /v1/mesh/outside/{service}", "/v1/mesh/outside/web", None, WEB_R),
    ("GET /v1/internal/ui/service-topology/{service}", "/v1/internal/ui/service-topology/web", None, WEB_R),
    ("POST /v1/query", "", QUERY | {"Name": "q2"}, 'query "q2" { policy = "write" }'),
    ("GET /v1/query/{id}", "/v1/query/{query}", None, 'query "q" { policy = "read" }'),
    ("GET /v1/query/{id}/explain", "/v1/query/{query}/explain", None, 'query "q" { policy = "read" }'),
    ("PUT /v1/query/{id}", "/v1/query/{query}", QUERY, 'query "q" { policy = "write" }'),
    ("DELETE /v1/query/{id}", "/v1/query/{query}", None, 'query "q" { policy = "write" }'),
    ("GET /v1/mesh/history/{service}", "/v1/mesh/history/web", None, WEB_R),
    ("GET /v1/mesh/breakdown/{service}", "/v1/mesh/breakdown/web", None, WEB_R),
    ("GET /v1/mesh/gateways/{gateway}", "/v1/mesh/gateways/web", None, WEB_R),
    ("GET /v1/mesh/seen", "", None, OP_R),
    ("GET /v1/mesh/tokens", "", None, ACL_R),
    ("GET /v1/mesh/tap/{service}", "/v1/mesh/tap/web?status=none", None, WEB_W),
]  # fmt: skip
"""Endpoints that refuse (403) who lacks something."""

NODE_R = 'node "n1" { policy = "read" }'
RENTED_R = 'node "rented" { policy = "read" }'
EMPTIED: list[tuple[str, str, str]] = [
    # (method and pattern, path, rules under which all there is is shown)
    ("GET /v1/agent/members", "", NODE_R),
    ("GET /v1/agent/services", "", WEB_R),
    ("GET /v1/agent/connect/sidecars", "", SERVICES_R),
    ("GET /v1/agent/open-calls", "", ALL_R),
    ("GET /v1/agent/checks", "", NODE_R + WEB_R),
    ("GET /v1/catalog/nodes", "", NODE_R + RENTED_R),
    ("GET /v1/catalog/services", "", WEB_R),
    ("GET /v1/catalog/service/{service}", "/v1/catalog/service/web", NODE_R + WEB_R),
    ("GET /v1/catalog/connect/{service}", "/v1/catalog/connect/nat", NODE_R + 'service "nat" { policy = "read" }'),
    ("GET /v1/catalog/node/{node}", "/v1/catalog/node/n1", ALL_R),
    ("GET /v1/catalog/node-services/{node}", "/v1/catalog/node-services/n1", ALL_R),
    ("GET /v1/health/service/{service}", "/v1/health/service/web", NODE_R + WEB_R),
    ("GET /v1/health/connect/{service}", "/v1/health/connect/nat", NODE_R + 'service "nat" { policy = "read" }'),
    ("GET /v1/health/node/{node}", "/v1/health/node/n1", NODE_R + WEB_R),
    ("GET /v1/health/checks/{service}", "/v1/health/checks/web", NODE_R + WEB_R),
    ("GET /v1/health/state/{state}", "/v1/health/state/any", NODE_R + WEB_R),
    ("GET /v1/connect/intentions", "", INTENT_R),
    ("GET /v1/kv/{key}", "/v1/kv/k/?recurse", 'key_prefix "k/" { policy = "read" }'),
    ("GET /v1/kv/{key}", "/v1/kv/k/?keys", 'key_prefix "k/" { policy = "read" }'),
    ("GET /v1/session/info/{id}", "/v1/session/info/{session}", 'session "n1" { policy = "read" }'),
    ("GET /v1/session/list", "", 'session_prefix "n" { policy = "read" }'),
    ("GET /v1/session/node/{node}", "/v1/session/node/n1", 'session "n1" { policy = "read" }'),
    ("GET /v1/event/list", "", 'event "seen" { policy = "read" }'),
    ("GET /v1/config/{kind}", "/v1/config/service-defaults", WEB_R),
    ("GET /v1/canaries", "", WEB_R),
    ("GET /v1/coordinate/nodes", "", 'node_prefix "" { policy = "read" }'),
    ("GET /v1/internal/service-virtual-ips", "", WEB_R + 'service "nat" { policy = "read" }'),
    ("GET /v1/internal/ui/locks", "", 'key "k/2" { policy = "read" }'),
    ("GET /v1/internal/ui/services", "", NODE_R + WEB_R + PROXY_R + 'service "nat" { policy = "read" }'),
    ("GET /v1/discovery/prometheus", "", NODE_R + WEB_R),
    ("GET /v1/mesh/external", "", RENTED_R),
    ("GET /v1/query", "", 'query "q" { policy = "read" }'),
]  # fmt: skip
"""Endpoints that show to each what it may see."""

HELD = [
    ("GET /v1/agent/monitor", "", None, AGENT_R),
    ("POST /v1/agent/connect/proxy/{id}/stream", "/v1/agent/connect/proxy/new/stream", SIDECAR, WEB_W),
]
"""Like `REFUSED`, for responses without an end. Only their refusals are tried here."""
ELSEWHERE = {
    "GET /v1/health/ingress/{service}", "PUT /v1/txn", "GET /v1/query/{id}/execute", "GET /v1/mesh/traffic",
    "GET /v1/mesh/status", "PUT /v1/mesh/simulate", "GET /v1/mesh/gateways", "GET /v1/internal/ui/service-kinds",
    "GET /v1/history", "GET /v1/history/undo/{index}", "PUT /v1/history/undo/{index}",
    "GET /v1/history/restore", "PUT /v1/history/restore", "PUT /v1/history/purge",  # in tests/e2e/telemetry/test_history.py
    "PUT /v1/batch/warnings",  # in test_entry_warnings
    "PUT /v1/agent/connect/start-error/{id}",  # in test_shared_proxy
}  # fmt: skip
"""Refused or shown part by part: tried in test_acl_api, test_gateways, test_prepared_queries, test_mesh and
test_dashboard."""


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    own = resolve([Source(Rank.CHOSEN, "a file", {"node.role": "server"})], "n1", tmp_path / "cluster.toml")
    options = HttpOptions(on_leave=lambda: None, settings=lambda: NodeSettings(own, own, ClusterSettings()))
    async with guarded(tmp_path, http_options=options) as node:
        yield node


async def furnish(node: Node) -> dict[str, str]:
    """Make one of everything; return the ids."""

    async def put(path: str, body: Any = None, method: str = "PUT") -> Any:
        status, text, _ = await ask(node, method, path, ROOT, json=body)
        assert status == 200, (path, status, text)
        return json.loads(text) if text else None

    await put("/v1/agent/service/register", {"Name": "web", "ID": "web-1", "Port": 80, "Check": {"TTL": "1h"}})
    sidecar = {"Kind": "connect-proxy", "Name": "web-sidecar-proxy", "ID": "web-1-sidecar-proxy", "Port": 82}
    proxy = {"DestinationServiceName": "web", "DestinationServiceID": "web-1"}
    await put("/v1/agent/service/register", {**sidecar, "Proxy": proxy})
    await put("/v1/agent/service/register", {"Name": "nat", "Port": 81, "Connect": {"Native": True}})
    await put("/v1/agent/check/register", {"Name": "node-check", "TTL": "1h"})
    await put("/v1/catalog/register", {"Node": "rented", "Address": "::1", "NodeMeta": {"external-node": "true"}})
    await put("/v1/kv/k/1", "x")
    session = (await put("/v1/session/create", {"Node": "n1", "Checks": []}))["ID"]
    await put(f"/v1/kv/k/2?acquire={session}", "held")
    intention = (await put("/v1/connect/intentions", {**INTENTION, "SourceName": "a"}, "POST"))["ID"]
    await put("/v1/connect/revocations", REVOKED)
    await put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    await put("/v1/canary/web", {"To": "version=v2"})
    await put("/v1/canary/web", {"Action": "abort"}, "POST")
    await put("/v1/event/fire/seen")
    query = (await put("/v1/query", QUERY, "POST"))["ID"]
    made = await put("/v1/acl/token", {"Description": "there"})
    return {"{query}": query, "{session}": session, "{intention}": intention, "{token}": made["AccessorID"]}


KINDS = {name: route.access.kind if route.access is not None else "" for name, route in routes_by_name().items()}
"""How each endpoint is guarded."""


def test_every_endpoint_declares_its_required_permissions() -> None:
    assert {name for name, kind in KINDS.items() if not kind} == set(), "it is refused to everyone"


def test_every_protected_endpoint_is_covered() -> None:
    tried = {row[0] for row in (*REFUSED, *EMPTIED, *HELD)} | ELSEWHERE
    assert {name for name, kind in KINDS.items() if kind != OPEN.kind} - tried == set()


def test_unauthenticated_endpoints_are_listed() -> None:
    """Whatever is added here is for everyone who reaches the port."""
    assert {name for name, kind in KINDS.items() if kind == OPEN.kind} == {
        "GET /v1/status/leader", "GET /v1/status/peers",
        "GET /v1/agent/connect/ca/roots", "GET /v1/connect/ca/roots",
        "GET /v1/catalog/datacenters", "GET /v1/coordinate/datacenters", "GET /v1/openapi.json",
        "GET /v1/kv", "PUT /v1/kv", "DELETE /v1/kv",  # redirects
        "GET /", "GET /ui", "GET /ui/assets/{name}", "GET /ui/{view}",  # the web page's files
        "PUT /v1/acl/bootstrap", "GET /v1/acl/token/self", "GET /v1/acl/replication",
        # They ask for another system's token, or for one of a login.
        "GET /v1/acl/oidc/methods",
        *(f"POST /v1/acl/{name}" for name in ("login", "logout", "oidc/auth-url", "oidc/callback")),
        *(f"{method} /v1/acl/{{path}}" for method in ("GET", "PUT", "POST", "DELETE")),
        *(f"{method} /v1/{{family}}{{rest}}" for method in ("GET", "PUT", "POST", "DELETE")),
    }  # fmt: skip


def test_every_command_that_an_agent_may_submit_has_an_acl_rule() -> None:
    """Those of servers have no endpoint that writes them; those of access control are checked by the server."""
    kinds = set(handlers())
    left = {
        kind.tag()
        for kind in kinds - {*STATIC_PERMISSIONS, *STATE_DEPENDENT_PERMISSIONS}
        if not write_permission(kind)
    }
    assert left - SERVERS_ONLY == set()
    assert left >= ACL_COMMANDS


def _path(row_path: str, pattern: str, ids: dict[str, str]) -> str:
    path = row_path if row_path.startswith("/") else pattern.partition(" ")[2] + row_path
    for name, value in ids.items():
        path = path.replace(name, value)
    return path


ALTERNATIVES = {
    "GET /v1/internal/kubernetes/clusters": "service:read *",
    "PUT /v1/internal/service-cluster-ips": "node:write k8s-sync-prod",
    "PUT /v1/catalog/deregister": "node:write n1",
    **{f"GET /v1/connect/intentions{rest}": "intention:read a" for rest in ("", "/exact", "/{id}")},
    **{f"GET /v1/query{rest}": "acl:write" for rest in ("", "/{id}", "/{id}/explain")},
}
"""The endpoints that accept another permission as well."""
HIDDEN = {
    "GET /v1/agent/service/{id}", "GET /v1/agent/health/service/id/{id}", "GET /v1/connect/intentions/exact",
    "GET /v1/connect/intentions/{id}", "GET /v1/query/{id}", "GET /v1/query/{id}/explain",
}  # fmt: skip
"""To a token that may read others of its kind, these respond as if the object did not exist."""


def near_misses(name: str, rules: str) -> dict[Grant, str]:
    """Return rules with every permission, except that one of those in ``rules`` is a level too low."""
    others = [Grant.of(ALTERNATIVES[name])] if name in ALTERNATIVES else []
    return {grant: all_but(grant, *others) for grant in grants_in(rules)}


@pytest.mark.parametrize(("name", "path", "body", "rules"), REFUSED + HELD, ids=lambda value: str(value)[:60])
async def test_denied_without_the_required_rule(node: Node, name: str, path: str, body: Any, rules: str) -> None:
    ids = await furnish(node)
    method, target = name.partition(" ")[0], _path(path, name, ids)
    tokens = {grant: await token_with(node.backend, weaker) for grant, weaker in near_misses(name, rules).items()}
    rows_before = node.backend.machine.digest()
    for lacking, token in {"a token": "", **tokens}.items():
        status, text, _ = await ask(node, method, target, token, json=body)
        if token and name in HIDDEN:
            assert status == 404, (lacking, text)
        else:
            assert (status, text[:17]) == (403, "Permission denied"), (lacking, text)
    assert node.backend.machine.digest() == rows_before, "a refused write changes nothing"
    if (name, path, body, rules) in HELD:
        return
    status, text, _ = await ask(node, method, target, await token_with(node.backend, rules), json=body)
    assert status != 403 or "Permission denied" not in text, text
    assert status != 404 or name not in HIDDEN, text
    unfit = ("needs a cluster", "No node found", "AggregatedStatus")  # of these tests' single process; and a verdict
    assert status < 500 or any(words in text for words in unfit), (status, text)


@pytest.mark.parametrize(("name", "path", "rules"), EMPTIED, ids=lambda value: str(value)[:60])
async def test_results_are_empty_without_the_required_rule(node: Node, name: str, path: str, rules: str) -> None:
    ids = await furnish(node)
    target = _path(path, name, ids)
    whole = json.loads((await ask(node, "GET", target, ROOT))[1])
    assert whole, "nothing there to be hidden"
    for token in ("", await token_with(node.backend, 'operator = "write" agent_prefix "" { policy = "write" }')):
        status, text, headers = await ask(node, "GET", target, token)
        if "{key}" in name:
            assert (status, text) == (404, "")
        else:
            assert status == 200, text
            assert json.loads(text) in ([], {}, None, {"Node": None, "Services": None}), text
        assert headers.get("X-Consul-Results-Filtered-By-ACLs") == ("true" if token else None)
        assert headers.get("X-Lictor-Results-Restricted") == (None if token else "all")
    for lacking, weaker in near_misses(name, rules).items():
        text = (await ask(node, "GET", target, await token_with(node.backend, weaker)))[1]
        assert json.loads(text or "null") != whole, lacking
    status, text, headers = await ask(node, "GET", target, await token_with(node.backend, rules))
    assert status == 200, text
    shown = json.loads(text)
    assert shown, text
    if "nat" not in str(whole) or "nat" in rules or "_prefix" in rules:
        assert shown == whole
        assert "X-Consul-Results-Filtered-By-ACLs" not in headers
