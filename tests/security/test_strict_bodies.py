"""Every endpoint rejects a body with a misspelled or wrongly typed field."""

import copy
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.api.http.endpoints.table import all_routes
from tests.support.api.acl import ROOT, ask, guarded
from tests.support.api.bodies import (
    BODIES,
    INTENTION,
    METHOD,
    QUERY,
)

SAME_TYPES = {
    "POST PUT /v1/agent/connect/authorize", "PUT /v1/acl/policy/{id}", "PUT /v1/acl/role/{id}",
    "PUT /v1/acl/token/{id}", "PUT /v1/acl/token/{id}/clone", "PUT /v1/acl/auth-method/{name}",
    "PUT /v1/acl/binding-rule/{id}", "PUT /v1/batch/check", "PUT /v1/batch/secrets", "PUT /v1/batch/warnings",
}  # fmt: skip
"""Endpoints that read their bodies by the types of others above."""
ELSEWHERE = {
    "PUT /v1/canary/{service}", "POST /v1/canary/{service}",
    "PUT /v1/acl/bootstrap", "PUT /v1/agent/connect/answer/{id}", "PUT /v1/operator/autopilot/configuration",
    "PUT /v1/operator/node-ca/https-certificate",
    "PUT /v1/operator/join-token", "PUT /v1/agent/join/{address}", "PUT /v1/operator/settings",
    "POST /v1/acl/login", "POST /v1/acl/oidc/auth-url", "POST /v1/acl/oidc/callback",
    "POST /v1/acl/templated-policy/preview/{name:.+}", "PUT /v1/agent/connect/upstreams/{id}",
    "POST /v1/peering/token", "POST /v1/peering/establish", "PUT /v1/agent/connect/dns/{id}",
    "PUT /v1/snapshot/status", "PUT /v1/operator/keys/recovery", "PUT /v1/operator/keys/import",
    "PUT /v1/agent/service-token", "PUT /v1/operator/debug/stall", "PUT /v1/operator/debug/slow",
    "PUT /v1/operator/debug/host-partition", "PUT /v1/connect/ca/replace-leaked",
    "PUT /v1/connect/ca/external", "PUT /v1/connect/ca/external/csr", "PUT /v1/agent/connect/start-error/{id}",
}  # fmt: skip
"""Endpoints that need a whole cluster, a sidecar or an identity provider, or have one field."""
FREE = {"Meta", "NodeMeta", "ServiceMeta", "Header", "Config", "TaggedAddresses", "Subsets"}
"""Maps whose keys are the user's."""


def faults(body: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Return copies of a body with one fault each, and the faults' names."""
    if isinstance(body, list):
        for at, item in enumerate(body):
            for name, worse in faults(item, f"{path}[{at}]"):
                yield name, [*body[:at], worse, *body[at + 1 :]]
        return
    if not isinstance(body, dict):
        return
    free = path.rpartition(".")[2] in FREE
    for key, value in body.items():
        place = f"{path}.{key}"
        others = {name: one for name, one in body.items() if name != key}
        if not free:
            yield f"{place} misspelt", others | {f"{key}x": value}
            yield f"{place} of another type", others | {key: 7 if isinstance(value, dict | list) else {"a": [1]}}
        if key != "Config":
            for name, worse in faults(value, place):
                yield name, body | {key: worse}


def test_every_endpoint_with_a_body_is_covered() -> None:
    wanted = {
        f"{' '.join(route.methods)} {route.path.replace(':.*', '').replace('{kind}', '{id}')}"
        for route in all_routes()
        if route.body is not None and route.body is not bytes
    }
    assert wanted == {name.partition("?")[0] for name in BODIES if "authorize" not in name} | SAME_TYPES | ELSEWHERE


@pytest.mark.parametrize("endpoint", BODIES)
async def test_an_invalid_body_is_rejected(tmp_path: Path, endpoint: str) -> None:
    method, _, path = endpoint.partition(" ")
    async with guarded(tmp_path) as node:

        async def send(body: Any) -> tuple[int, str]:
            return (await ask(node, method, path, ROOT, json=body))[:2]

        if "intentions/{id}" in path:
            _, made, _ = await ask(node, "POST", "/v1/connect/intentions", ROOT, json=INTENTION | {"Action": "allow"})
            path = path.replace("{id}", made.split('"')[3])
        elif "query/{id}" in path:
            _, made, _ = await ask(node, "POST", "/v1/query", ROOT, json=QUERY)
            path = path.replace("{id}", made.split('"')[3])
        elif "check/update" in path:
            await ask(node, "PUT", "/v1/agent/check/register", ROOT, json={"Name": "t", "TTL": "1h"})
            path = path.replace("{id}", "t")
        elif "binding-rule" in path:
            await ask(node, "PUT", "/v1/acl/auth-method", ROOT, json=METHOD)
        path = path.replace("{id}", "dns")
        for body in copy.deepcopy(BODIES[endpoint]):
            taken = [
                (name, text) for name, worse in faults(body) for status, text in [await send(worse)] if status < 300
            ]
            assert taken == []
            status, text = await send(body)
            assert status == 200, f"the body itself: {status} {text}"
