"""The routes that ``lictor intentions learn`` reads, and the parts in which it simulates a large plan."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cli.commands.intentions.openapi import read_description
from cli.commands.intentions.plan_parts import PlanParts, simulate_plan
from cli.commands.intentions.routes import GivenRoutes
from cli.errors import UsageError
from cli.terminal.flags import Args
from node.api.client.response import Response
from node.api.desired_state.plan import Change, diff_lines
from node.api.desired_state.rows import INTENTION, Row
from proxy.http_client.agent_messages import Headers
from raftstate.model.values.predictions import CALLS_SINCE_HEADER, ENTRIES_JUDGED_HEADER
from raftstate.user_errors import InvalidFile

USERS: dict[str, Any] = {"/users/{name}": {"get": {}, "parameters": [], "x-owner": "ops"}}
VERSIONS = {"version": {"default": "v1", "enum": ["v1", "v2"]}, "host": {"default": "a.test"}}


def operations(tmp_path: Path, document: Any) -> list[str]:
    file = tmp_path / "api"
    file.write_text(document if isinstance(document, str) else json.dumps(document))
    return [
        f"{method} {route.template}" for route in read_description(str(file)).routes for method in route.methods or ()
    ]


@pytest.mark.parametrize(
    ("fields", "bases"),
    [
        ({}, [""]),
        ({"basePath": "/"}, [""]),
        ({"basePath": "/api/v2.0/"}, ["/api/v2.0"]),
        ({"servers": [{"url": "https://a.test:8443/v1"}, {"url": "/v1"}, {"url": "//a.test"}]}, ["/v1", ""]),
        ({"servers": [{"url": "v2.0/api"}, {"url": "localhost:80/b"}]}, ["/v2.0/api", "/b"]),
        ({"servers": [{"url": "./v1"}, {"url": "../v2/"}, {"url": "."}, {"url": "./"}]}, ["/v1", "/v2", ""]),
        ({"servers": [{"url": "https://{host}/{version}", "variables": VERSIONS}]}, ["/v1", "/v2"]),
    ],
)
def test_base_paths(tmp_path: Path, fields: dict[str, Any], bases: list[str]) -> None:
    found = operations(tmp_path, {"openapi": "3.1.0", "paths": USERS, **fields})
    assert found == [f"GET {base}/users/{{name}}" for base in bases]


def test_yaml_with_references_and_own_servers(tmp_path: Path) -> None:
    text = """\
openapi: 3.1.0
servers: [{url: /v1}]
paths:
  /a:
    get: {responses: {200: {description: ok}}}
    post: {servers: [{url: /upload}]}
  /b: {$ref: "#/paths/~1a", servers: [{url: /v2}]}
"""
    assert operations(tmp_path, text) == ["GET /v1/a", "POST /upload/a", "GET /v2/b", "POST /upload/b"]


@pytest.mark.parametrize(
    ("parameter", "is_integer"),
    [
        ({"name": "id", "in": "path", "type": "integer"}, True),
        ({"name": "id", "in": "path", "schema": {"type": "integer"}}, True),
        ({"$ref": "#/components/id"}, True),
        ({"name": "id", "in": "query", "type": "integer"}, False),
        ({"name": "id", "in": "path", "schema": {"$ref": "other.yaml"}}, False),
        ("id", False),
    ],
)
def test_integers(tmp_path: Path, parameter: Any, is_integer: bool) -> None:
    components = {"id": {"name": "id", "in": "path", "schema": {"type": "integer"}}}
    paths = {"/a/{id}": {"get": {"parameters": [parameter]}}}
    (tmp_path / "api").write_text(json.dumps({"openapi": "3.1.0", "paths": paths, "components": components}))
    (route,) = read_description(str(tmp_path / "api")).routes
    assert (route.regex, route.typed_regex != route.regex) == ("/a/[^/]+", is_integer)


@pytest.mark.parametrize(
    ("paths", "message"),
    [
        ({}, "has no operation"),
        ([], "Expected `object`"),
        ({"users": {"get": {}}}, "must begin with /"),
        ({"/a/{b": {"get": {}}}, "write each variable"),
        ({"/a": {"gett": {}}}, "'gett' is not a method"),
        ({"/a": {"$ref": "other.yaml"}}, "bundle"),
        ({"/a": {"$ref": "#/paths/~1a"}}, "loop"),
        ({"/a": {"$ref": "#/nothing"}}, "does not exist"),
    ],
)
def test_a_bad_description_is_refused(tmp_path: Path, paths: Any, message: str) -> None:
    with pytest.raises(InvalidFile, match=message):
        operations(tmp_path, {"swagger": "2.0", "paths": paths})


def test_a_value_of_a_variable_is_not_searched_for_variables(tmp_path: Path) -> None:
    variables = {f"v{number}": {"default": f"{{v{number + 1}}}" * 2} for number in range(20)}
    servers = [{"url": "/{v0}", "variables": variables}]
    found = operations(tmp_path, {"openapi": "3.1.0", "servers": servers, "paths": USERS})
    assert found == ["GET /{v1}{v1}/users/{name}"]


@pytest.mark.parametrize(
    "servers",
    [
        [{"url": "/{a}" * 400, "variables": {"a": {"default": "x" * 10_000}}}],
        [{"url": "/{a}/{b}", "variables": {name: {"default": 0, "enum": list(range(9))} for name in "ab"}}],
        [{"url": f"/v{number}"} for number in range(65)],
    ],
)
def test_servers_that_multiply_the_routes_are_refused(tmp_path: Path, servers: Any) -> None:
    with pytest.raises(InvalidFile, match="more than"):
        operations(tmp_path, {"openapi": "3.1.0", "servers": servers, "paths": USERS})


@pytest.mark.parametrize(
    ("path", "pattern", "template"),
    [
        ("/v1/{name=projects/*/topics/*}:publish", "", "/v1/projects/{name}/topics/{name}:publish"),
        ("/v1/{book.name=shelves/*}/files/{file=**}", "", "/v1/shelves/{book.name}/files/{file...}"),
        ("/v1/{name=*}", "", "/v1/{name}"),
        ("/v1/{name}", "projects/[^/]+/files/.+", "/v1/projects/{name}/files/{name...}"),
        ("/v1/{+name}", "^projects/[^/]+$", "/v1/projects/{name}"),
        ("/v1/{name}", ".+", "/v1/{name}"),
        ("/v1/{name}", "[^/]+", "/v1/{name}"),
    ],
)
def test_variables_with_several_segments(tmp_path: Path, path: str, pattern: str, template: str) -> None:
    parameter = {"name": "name", "in": "path", "type": "string", "pattern": pattern}
    paths = {path: {"get": {"parameters": [parameter]}}}
    assert operations(tmp_path, {"swagger": "2.0", "paths": paths}) == [f"GET {template}"]


def notes_about(tmp_path: Path, paths: dict[str, Any]) -> list[str]:
    (tmp_path / "api").write_text(json.dumps({"swagger": "2.0", "paths": paths}))
    routes = GivenRoutes(Args({"openapi": [f"api={tmp_path / 'api'}"]}, (), ()))
    return [text for text in routes.notes([], 0) if "no paths are recorded" not in text]


@pytest.mark.parametrize("path", ["/media/:id", "/files/*", "/users/<int:id>", "/a//b", "/a/{b", "users"])
def test_an_odd_path_is_skipped_and_named(tmp_path: Path, path: str) -> None:
    paths = {path: {"get": {}}, **USERS}
    assert operations(tmp_path, {"swagger": "2.0", "paths": paths}) == ["GET /users/{name}"]
    (note,) = notes_about(tmp_path, paths)
    assert repr(path) in note


def test_a_path_may_have_a_space(tmp_path: Path) -> None:
    paths = {"/users/export all": {"get": {}}, **USERS}
    assert "GET /users/export all" in operations(tmp_path, {"swagger": "2.0", "paths": paths})


def test_operations_that_differ_by_their_query_are_mentioned_once(tmp_path: Path) -> None:
    paths = ["/{bucket}", "/{bucket}#acl", "/{bucket}/{key}?acl", "/{bucket}/{key}?tagging"]
    (note,) = notes_about(tmp_path, {path: {"put": {}} for path in paths})
    assert "differ only by their query" in note
    assert notes_about(tmp_path, {"/{bucket}": {"get": {}}, "/{bucket}#delete": {"post": {}}}) == []


def test_a_plan_shows_only_the_permissions_that_differ() -> None:
    def lines(before: str, after: str) -> list[str]:
        lists = ([{"HTTP": {"PathExact": f"/{name}"}} for name in names] for names in (before, after))
        old, new = (Row(INTENTION, "web => api", {"Permissions": items}) for items in lists)
        return [line.strip().replace(".HTTP.PathExact", "") for line in diff_lines(Change(old, new))][1:]

    assert lines("abc", "xabc") == ['Permissions[0]: "/x"']
    assert lines("abc", "bc") == ['Permissions[0]: "/a" -> (none)']
    assert lines("abc", "axc") == ['Permissions[1]: "/b" -> "/x"']
    assert lines("abc", "bca") == ['Permissions[0]: "/a" -> (none)', 'Permissions[2]: "/a"']


@pytest.mark.parametrize("text", ["", "Kind: mesh", "[1]"])
def test_other_files_are_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(InvalidFile, match="not an OpenAPI file"):
        operations(tmp_path, text)


@pytest.mark.parametrize(
    "value", ["/a/{b}", "api=", "*=/a", "api=a", "api=/a/*", "api=/a/:id", "api=/a/{}", "api=/a//b", "api=GET /a"]
)
def test_a_bad_route_is_refused(value: str) -> None:
    with pytest.raises(UsageError, match="-route"):
        GivenRoutes(Args({"route": [value]}, (), ()))


def test_each_pair_is_judged_with_all_changes_that_apply_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cli.commands.intentions.plan_parts.PART_BYTES_MAX", 1)
    names = ["* => *", "* => api", "a => api", "a:a-1 => api:api-1", "peer:eu/b => api", "a => db"]
    changes = [Change(None, Row(INTENTION, name, {"Action": "allow"})) for name in names]

    def judged_with(caller: str, service: str, *, by_caller: bool = False) -> list[set[str]]:
        split = PlanParts(changes, by_caller=by_caller)
        parts = (part for part in split.parts if split.is_decided_by(part, caller, service))
        return [{change.row.name for change in split.changes_of(part)} for part in parts]

    assert judged_with("a@dc2", "api") == [{"* => *", "* => api", "a => api", "a:a-1 => api:api-1"}]
    assert judged_with("b@eu.peer", "api") == [{"* => *", "* => api", "peer:eu/b => api"}]
    assert judged_with("other", "db") == [{"* => *", "a => db"}]
    assert set.intersection(*judged_with("other", "api")) == {"* => *", "* => api"}
    assert set.intersection(*judged_with("a", "unchanged")) == {"* => *"}
    assert judged_with("a", "unchanged", by_caller=True) == [set(names) - {"peer:eu/b => api"}]


def test_the_parts_name_their_destinations_and_keep_the_agents_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cli.commands.intentions.plan_parts.PART_BYTES_MAX", 1)
    api = Mock()
    api.config.entries().rows.return_value = []
    times = ("all", "2027-01-05T00:00:00Z", "all")
    api.mesh.simulate.side_effect = [
        Response(200, Headers([(CALLS_SINCE_HEADER, at), (ENTRIES_JUDGED_HEADER, "true")]), b"[]") for at in times
    ]
    changes = [Change(None, Row(INTENTION, name, {"Action": "allow"})) for name in ("a => api", "a => db")]
    assert simulate_plan(api, changes, 60, {}).headers[CALLS_SINCE_HEADER] == times[1]
    assert [call.args[0]["Destinations"] for call in api.mesh.simulate.call_args_list] == [[], ["api"], ["db"]]
