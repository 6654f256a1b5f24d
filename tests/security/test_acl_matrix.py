"""Every endpoint succeeds with its minimum ACL permissions and is denied without them."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.api.http.requests.context import OPEN, HttpOptions
from node.backend.acl.commands import STATE_DEPENDENT_PERMISSIONS, STATIC_PERMISSIONS
from node.backend.protocol.wire import ACL_COMMANDS, SERVERS_ONLY
from node.config.explain import NodeSettings
from node.config.resolve import Rank, Source, resolve
from raftstate.model.rows.cluster_settings import ClusterSettings
from raftstate.state.families import handlers, write_permission
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.acl_matrix import (
    AGENT_R,
    INTENT_R,
    INTENTION,
    KEY,
    QUERY,
    REFUSED,
    REVOKED,
    SERVICES_R,
    WEB_R,
    WEB_W,
)
from tests.support.api.http_api import Node
from tests.support.api.permissions import Grant, all_but, grants_in
from tests.support.api.routes import routes_by_name

ALL_R = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
PROXY_R = 'service "web-sidecar-proxy" { policy = "read" }'
TXN = [{"KV": {"Verb": "set", "Key": "k/1", "Value": KEY}}]
SIDECAR = {"Name": "proxy", "Port": 83, "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "web-1"}}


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
    ("GET /v1/catalog/services", "", WEB_R + ' node "n1" { policy = "read" }'),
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
    ("GET /v1/mesh/nodes", "", NODE_R),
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
    "GET /v1/history/restore", "PUT /v1/history/restore", "PUT /v1/history/purge",  # in e2e/telemetry/
    "GET /v1/history/deletion",  # in tests/ui/test_results.py
    "GET /v1/history/import", "PUT /v1/history/import",  # in e2e/consul/test_import_again.pytest_history.py
    "PUT /v1/mesh/verdicts",  # in test_access_hidden
    "GET /v1/connect/enforcement",  # in e2e/authorization/test_enforcement.py
    "PUT /v1/internal/ui/enforcement-scope",  # it reads nothing
    "PUT /v1/batch/warnings",  # in test_entry_warnings
    "PUT /v1/agent/connect/start-error/{id}",  # in test_shared_proxy
    "GET /v1/agent/version",  # in acl/test_as_consul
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
        "GET /v1/status/leader", "GET /v1/status/peers", "GET /v1/status/ready",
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
            assert json.loads(text) in (
                [],
                {},
                None,
                {"Node": None, "Services": None},
                {"Nodes": [], "Outage": ""},
            ), text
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
