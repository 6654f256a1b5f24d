"""Commands reach the API only through the typed client, whose methods and types agree with the routes."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.api.client.client import ROUTES
from node.api.http.endpoints.table import all_routes
from tests.support import client_results
from tests.support.client_results import Declarations, calls, route_of

ROOT = Path(__file__).resolve().parents[2]
PROSE = re.compile(r"\b(GET|PUT|POST|DELETE) /v1/")
"""A help text or a message that names a request, as in "store one with PUT /v1/coordinate/update"."""
ONLY_IN_CONSUL = {"acl.may_read_in_consul", "catalog.consul_dump"}
WITHOUT_NAMES = {"acl.tokens.by_name", "acl.auth_methods.by_name", "acl.binding_rules.by_name"}
NOT_THE_BODY = {"agent.prometheus_metrics", "kv.entries", "kv.keys", "config.delete", "sessions.renew"}
"""They return one of several forms of their route's response, or only its status."""


def api_paths_in(source: str) -> Iterator[str]:
    tree = ast.parse(source)
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        is_text = isinstance(node, ast.Constant) and isinstance(node.value, str | bytes) and node not in docstrings
        if is_text and "/v1/" in PROSE.sub("", str(node.value)):
            yield f"{node.lineno}: {node.value!r}"


def test_no_command_spells_a_path_of_the_api() -> None:
    sources = {path.relative_to(ROOT): path.read_text() for path in ROOT.glob("cli/**/*.py")}
    found = [f"{path}:{line}" for path, text in sources.items() if "/v1/" in text for line in api_paths_in(text)]
    assert not found, "add a method to a subject of the API client instead"


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ('api.get("/v1/agent/self")', 1),
        ('url = f"http://{address}/v1/kv/{key}"', 1),
        ('"""Evaluate ``/v1/agent/self``."""', 0),
        ('note("Store one with PUT /v1/coordinate/update")', 0),
    ],
)
def test_paths_are_told_from_prose(source: str, count: int) -> None:
    assert len(list(api_paths_in(source))) == count


def test_each_method_has_a_route_and_returns_its_type() -> None:
    routes = all_routes()
    declarations = Declarations()
    for call in calls():
        if call.name in ONLY_IN_CONSUL | WITHOUT_NAMES:
            continue
        route = route_of(call, routes)
        assert route is not None, call
        result = re.sub(r"^(Read|Response)\[(.*)\]$", r"\2", call.result)
        result = re.sub(r"\bEntry\b", "dict[str, Any]", result)
        if result in ("None", "Headers", "Iterator[bytes]", "object") or call.name in NOT_THE_BODY:
            continue

        expected = declarations.annotation(route.response)
        assert result.removesuffix(" | None") == expected.removesuffix(" | None"), call


def declared_fields(source: str) -> set[str]:
    """Return each import, and each field with its class."""
    found = set()
    for node in ast.parse(source).body:
        if isinstance(node, ast.ClassDef):
            found |= {f"{node.name}.{ast.unparse(item)}" for item in node.body if isinstance(item, ast.AnnAssign)}
        elif isinstance(node, ast.ImportFrom):
            found |= {f"{node.module}.{item.name}" for item in node.names}
    return found


def test_the_results_have_only_what_the_routes_return() -> None:
    """A new field can wait until a command uses it, which mypy then rejects."""
    outdated = declared_fields(client_results.FILE.read_text()) - declared_fields(client_results.generate())
    assert not outdated, "run python -m tests.support.client_results, and then mypy"


def test_the_client_without_an_agent_sends_nothing() -> None:
    with pytest.raises(AssertionError, match="sends no requests"):
        ROUTES.raft.leader().fetch()
