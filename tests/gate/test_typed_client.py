"""Commands reach the API only through the typed client, whose methods and types agree with the routes."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.api.client.client import ROUTES
from node.api.http.endpoints.table import all_routes
from tests.support import client_results
from tests.support.api.required_fields import Responses
from tests.support.client_results import Declarations, all_declarations, always_sent, calls, route_of
from tests.support.consul.recorded import RECORDINGS, RecordedConsul
from tests.support.consul.replay import recorded_rows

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


def test_this_release_still_sends_what_all_others_do() -> None:
    required = all_declarations().required
    dropped = {name: fields - required.get(name, set()) for name, fields in always_sent().items()}
    assert not {name: fields for name, fields in dropped.items() if fields}


def test_consul_has_sent_the_required_fields() -> None:
    """``tests/e2e/upgrades/test_required_fields.py`` asks running agents of each release, and of Consul."""
    responses = Responses()
    for row in recorded_rows():
        if row["answer"]["status"] == 200:
            responses.add(row["method"], row["path"], row["answer"]["body"])
    for name in RECORDINGS:
        for path, response in RecordedConsul(name).responses.items():
            if response["status"] == 200 and path != "/v1/agent/metrics":  # which is no recording
                responses.add("GET", path, response["body"])
    assert responses.missing == {}
    assert responses.types >= {"AgentSelf", "Chain", "Check", "KVEntry", "NodeRow", "ServiceRow", "TokenRow"}


def test_a_missing_field_is_noticed() -> None:
    responses = Responses()
    responses.add("GET", "/v1/health/service/web?passing", [{"Node": {"Node": "n1"}, "Checks": []}])
    assert {"HealthRow.Service", "NodeRow.Address"} <= responses.missing.keys()
    assert "NodeRow.Node" not in responses.missing


def test_mypy_rejects_an_unknown_key_in_get(tmp_path: Path) -> None:
    (tmp_path / "command.py").write_text(
        "from typing import NotRequired, TypedDict\n"
        "class Row(TypedDict):\n"
        "    Name: NotRequired[str]\n"
        "def known(row: Row) -> str: return row.get('Name', '')\n"
        "def renamed(row: Row | None) -> object: return (row or {}).get('Title')\n"
    )
    mypy = [sys.executable, "-m", "mypy", "--config-file", ROOT / "pyproject.toml", "command.py"]
    done = subprocess.run(mypy, cwd=tmp_path, capture_output=True, text=True, check=False)
    errors = [line for line in done.stdout.splitlines() if ": error:" in line]
    assert errors == ['command.py:5: error: TypedDict "Row" has no key "Title"  [typeddict-item]'], done


def test_the_client_without_an_agent_sends_nothing() -> None:
    with pytest.raises(AssertionError, match="sends no requests"):
        ROUTES.raft.leader().fetch()
