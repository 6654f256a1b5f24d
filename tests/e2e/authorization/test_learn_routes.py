"""``lictor intentions learn`` takes an API's routes, does not guess without them, and works for a large plan."""

import json
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cli.commands.intentions import prediction
from node.backend.protocol.call_rpcs import RememberedPair
from node.observability.traffic import call_memory
from proxy.admission.seen_requests import RequestRecorder
from proxy.authz import Request
from raftstate.model.proxy.traffic import ObservedRequest
from tests.support.datacenters.status import lictor
from tests.support.nodes.federation import Datacenter, federation

NAMES = ("ads", "billing", "data", "legal", "ops", "support")


@pytest.fixture
async def dc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Datacenter]:
    monkeypatch.setattr(prediction, "REPORTS_S", 0.0)
    async with federation(tmp_path, datacenters=1, servers=1, clients=0) as fed:
        everything = {"SourceName": "*", "DestinationName": "*", "Action": "allow"}
        await fed["dc1"].put(
            "/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
        )
        await fed["dc1"].put("/v1/batch", [{"Intention": everything}])
        yield fed["dc1"]


def remember(dc: Datacenter, source: str, destination: str, *paths: str) -> None:
    now = time.time()
    requests = tuple(ObservedRequest("GET" if path else "", path, now) for path in paths)
    server: Any = dc.nodes["server-1"]._server
    pair = RememberedPair(source, destination, "http", len(paths), now, requests=requests)
    server.mesh.calls.memory.add([pair], now)


async def stored(dc: Datacenter) -> dict[str, list[str]]:
    def text(permission: dict[str, Any]) -> str:
        return f"{permission['Action']} {permission['HTTP'].get('PathExact') or permission['HTTP']['PathRegex']}"

    rows = await dc.get("/v1/connect/intentions")
    return {row["DestinationName"]: list(map(text, row.get("Permissions") or ())) for row in rows}


async def test_names_need_routes_or_consent(dc: Datacenter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    remember(dc, "web", "git", "/health", *(f"/api/v1/organizations/{name}/repos" for name in NAMES))
    remember(dc, "web", "shop", "/cart")
    shown = await lictor(dc, "intentions", "learn")
    assert "8 paths stayed literal" in shown
    assert "-route 'git=/api/v1/organizations/{name}/repos'" in shown
    assert [len(line) for line in shown.splitlines() if line.startswith("Source")] == [80]

    assert "Skipped git" in await lictor(dc, "intentions", "learn", "-apply", "-prune", code=1)
    assert await stored(dc) == {"*": [], "shop": ["allow /cart"]}
    await lictor(dc, "intentions", "learn", "-apply", "-prune", "-literal")
    assert {name: len(rows) for name, rows in (await stored(dc)).items()} == {"git": 7, "shop": 1}
    assert "Nothing to do" in await lictor(dc, "intentions", "learn", "-apply")

    file = tmp_path / "git.json"
    paths: dict[str, Any] = {f"/organizations/{name}/repos": {"get": {}} for name in ("{org}", "all")}
    file.write_text(json.dumps({"swagger": "2.0", "basePath": "/api/v1", "paths": paths}))
    words = "intentions", "learn", "-apply", "-openapi", f"git={file}", "-route", "git=/old/{id}", "-route", "gti=/a"
    output = await lictor(dc, *words)
    assert "no template covers these calls to git:\n  GET /health\n" in output
    assert "no call to git has used /old/{id}" in output
    assert "no paths are recorded for a service named gti" in output
    assert (await stored(dc))["git"] == [
        "allow /health",
        "deny /api/v1/organizations/all/repos",
        "allow /api/v1/organizations/[^/]+/repos",
    ]
    assert "Nothing to do" in await lictor(dc, *words)


def record(dc: Datacenter, source: str, destination: str, *paths: str) -> None:
    """Like `remember`, with what a sidecar makes of the paths."""
    now = time.time()
    recorder = RequestRecorder()
    for path in paths:
        recorder.record(source, Request("GET", path), now)
    server: Any = dc.nodes["server-1"]._server
    pair = RememberedPair(source, destination, "http", len(paths), now, requests=recorder.requests_from(source))
    server.mesh.calls.memory.add([pair], now)


async def test_an_odd_path_needs_a_route_and_opens_no_service(dc: Datacenter) -> None:
    apply = "intentions", "learn", "-apply", "-prune", "-literal"
    record(dc, "web", "files", "/health", "/reports/" + "/".join(["folder" * 20] * 9))
    record(dc, "web", "npm", "/health", "/packages/@acme%2Fui")
    await lictor(dc, "intentions", "create", "web", "npm")
    output = await lictor(dc, *apply, code=1)
    assert "Skipped files, npm, because" in output
    assert "no permission can name GET /reports/{any}/" in output
    assert re.search("no permission can name GET /packages/{ambiguous}: .* KEEP_UNCHANGED", output)
    assert await stored(dc) == {"*": [], "npm": []}

    routes = "-route", "files=/reports/{key...}", "-route", "npm=/packages/{name...}"
    assert "Skipped npm, because" in await lictor(dc, *apply, *routes, code=1)
    normalization = {"RequestNormalization": {"PathWithEscapedSlashesAction": "KEEP_UNCHANGED"}}
    await dc.put("/v1/config", {"Kind": "mesh", "HTTP": {"Incoming": normalization}})
    remember(dc, "web", "npm", "/packages/@acme%2Fcli")
    await lictor(dc, *apply, *routes)
    assert {name: sorted(rows) for name, rows in (await stored(dc)).items()} == {
        "files": ["allow /health", "allow /reports/.+"],
        "npm": ["allow /health", "allow /packages/.+"],
    }
    assert "Nothing to do" in await lictor(dc, *apply, *routes)
    assert "Nothing to do" in await lictor(dc, *apply)


async def test_simulate_judges_an_odd_path_by_its_start(dc: Datacenter, tmp_path: Path) -> None:
    record(dc, "web", "files", "/reports/public/" + "x" * 600, "/reports/a%2Fb")
    permissions = [
        {"Action": "deny", "HTTP": {"PathPrefix": "/reports/private/"}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/reports/"}},
    ]
    file = tmp_path / "plan.json"
    file.write_text(
        json.dumps({"Intentions": [{"Source": "web", "Destination": "files", "Permissions": permissions}]})
    )
    output = await lictor(dc, "intentions", "simulate", "-detailed-exitcode", str(file), code=2)
    (row,) = (line for line in output.splitlines() if line.startswith(("cut", "depends")))
    assert re.fullmatch("cut .* /reports/{ambiguous} .* KEEP_UNCHANGED", row)


async def test_a_service_that_cannot_record_every_call_gets_a_plain_allow(dc: Datacenter) -> None:
    meta = {"lictor-intentions": "record"}
    ports = [{"Name": "sql", "Protocol": "tcp"}]
    await dc.put("/v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "tcp", "Meta": meta})
    await dc.put("/v1/config", {"Kind": "service-defaults", "Name": "mixed", "Ports": ports, "Meta": meta})
    server: Any = dc.nodes["server-1"]._server
    server.mesh.calls.memory.add([RememberedPair("web", "db", "tcp", 1, time.time())], time.time())
    remember(dc, "web", "mixed", "/status", "")
    remember(dc, "web", "enforcing", "/earlier", "")
    output = await lictor(dc, "intentions", "learn", "-apply", "-prune")
    assert "all requests are allowed for web => enforcing, web => mixed" in output
    assert await stored(dc) == {"db": [], "mixed": [], "enforcing": []}


async def test_routes_that_miss_the_names_do_not_count(dc: Datacenter, tmp_path: Path) -> None:
    remember(dc, "web", "git", "/health", *(f"/orgs/{name}/repos" for name in NAMES))
    remember(dc, "web", "users", "/users/ann")
    file = tmp_path / "users.json"
    file.write_text(json.dumps({"swagger": "2.0", "basePath": "/public", "paths": {"/users/{name}": {"get": {}}}}))
    words = "intentions", "learn", "-apply", "-route", "git=/health", "-openapi", f"users={file}"
    assert "Skipped git, users, whose paths may have names" in await lictor(dc, *words, code=1)
    assert await stored(dc) == {"*": []}
    await lictor(dc, *words, "-literal")
    assert (await stored(dc))["users"] == ["allow /users/ann"]


async def test_what_is_allowed_beyond_the_calls_is_named(dc: Datacenter) -> None:
    for service in "git", "shop":
        entry = {"Kind": "service-defaults", "Name": service, "Meta": {"lictor-intentions": "record"}}
        await dc.put("/v1/config", entry)
    remember(dc, "edge", "shop", "")
    remember(dc, "job@dc2", "shop", "/cart", "")
    remember(dc, "web", "shop", *(f"/{a}/{b}/{c};v=1" for a in NAMES for b in NAMES for c in NAMES))
    remember(dc, "web", "unrecorded", "")
    now = time.time()
    server: Any = dc.nodes["server-1"]._server
    folded = (ObservedRequest("GET", "", now, "/runners/{any}"),)
    server.mesh.calls.memory.add([RememberedPair("web", "git", "http", 1, now, requests=folded)], now)
    output = await lictor(dc, "intentions", "learn", "-route", "git=/runners/{id}", "-route", "git=/runners/token")
    assert "the intentions for shop stay as they are" in output
    for caller in "edge", "job":
        assert re.search(f"for {caller} => shop, its calls up to .* use -since", output)
    assert "for web => shop, its paths do not fit into the record, or need more than 128" in output
    rows = [line.split()[:3] for line in output.splitlines() if line.startswith(("web", "edge", "job"))]
    assert rows == [["web", "git", "allow"], ["web", "unrecorded", "allow"]]
    assert "because a pattern includes them:\n  GET /runners/token\n" in output


@pytest.mark.slow
async def test_a_pair_with_too_many_paths_does_not_get_the_whole_service(
    dc: Datacenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply = "intentions", "learn", "-apply", "-prune"
    remember(dc, "web", "old", "")
    remember(dc, "edge", "git", *(f"/{name}" for name in NAMES))
    with monkeypatch.context() as patch:
        patch.setattr(call_memory, "REQUESTS_MAX", 7)
        remember(dc, "web", "shop", "/cart")
    assert "Skipped git, because" in await lictor(dc, *apply, code=1)
    assert "Skipped git, because" in await lictor(dc, *apply, "-literal", code=1)
    assert await stored(dc) == {"*": [], "old": [], "shop": ["allow /cart"]}, "old records no paths"
    await lictor(dc, "intentions", "create", "edge", "git")
    await lictor(dc, *apply)
    assert set(await stored(dc)) == {"git", "old", "shop"}

    remember(dc, "web", "wiki", *(f"/{a}/{b}/{c};v=1" for a in NAMES for b in NAMES for c in NAMES))
    await dc.put("/v1/batch", [{"Intention": {"SourceName": "*", "DestinationName": "*", "Action": "allow"}}])
    assert "Skipped wiki, because" in await lictor(dc, *apply, code=1)
    await lictor(dc, *apply, "-route", "wiki=/{a}/{b}/{c}")
    assert (await stored(dc))["wiki"] == ["allow /[^/]+/[^/]+/[^/]+"]


@pytest.mark.slow
async def test_one_callers_plan_may_be_larger_than_a_request_when_entries_change(
    dc: Datacenter, tmp_path: Path
) -> None:
    paths = [f"/{'long-' * 90}{first}{second}" for first in "abcd" for second in "abcde"]
    permissions = [{"Action": "allow", "HTTP": {"PathExact": path}} for path in paths]
    intentions = [{"Source": "edge", "Destination": f"api-{n}", "Permissions": permissions} for n in range(130)]
    remember(dc, "edge", "api-7", paths[0], "/other")
    file = tmp_path / "plan.json"
    entries = [{"Kind": "service-resolver", "Name": "api-1", "ConnectTimeout": "9s"}]
    file.write_text(json.dumps({"Intentions": intentions, "ConfigEntries": entries}))
    assert file.stat().st_size > 1 << 20
    output = await lictor(dc, "intentions", "simulate", "-detailed-exitcode", str(file), code=2)
    rows = [line.split()[:5] for line in output.splitlines() if line.startswith(("cut", "depends"))]
    assert rows == [["cut", "edge", "api-7", "GET", "/other"]]


@pytest.mark.slow
async def test_a_plan_may_be_larger_than_a_request(dc: Datacenter, tmp_path: Path) -> None:
    paths = [f"/{'long-' * 90}{first}{second}" for first in "abcd" for second in "abcde"]
    for number in range(70):
        remember(dc, f"web-{number}", f"api-{number % 2}", *paths)
    output = await lictor(dc, "intentions", "learn", "-json")
    document = json.JSONDecoder().raw_decode(output, output.index("{"))[0]
    assert len(document["Intentions"]) == 70, "the wildcard is not needed"
    del document["Intentions"][-1]["Permissions"][0]
    remember(dc, "job", "db", "/")
    file = tmp_path / "plan.json"
    file.write_text(json.dumps(document))
    assert file.stat().st_size > 512 * 1024
    words = "-prune", "-default", "deny", "-detailed-exitcode", str(file)
    output = await lictor(dc, "intentions", "simulate", *words, code=2)
    rows = [line.split()[1:3] for line in output.splitlines() if line.startswith(("cut", "depends"))]
    assert rows == [["job", "db"], ["web-9", "api-1"]]


async def test_a_protocol_that_is_only_detected_records_no_paths(dc: Datacenter) -> None:
    await dc.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Meta": {"lictor-intentions": "record"}})
    remember(dc, "web", "undeclared", "")
    await lictor(dc, "intentions", "learn", "-apply", "-prune")
    assert await stored(dc) == {"undeclared": []}


async def test_a_caller_without_requests_does_not_get_a_service_that_records_paths(dc: Datacenter) -> None:
    await dc.put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Meta": {"lictor-intentions": "record"}})
    remember(dc, "web", "shop", "/cart")
    server: Any = dc.nodes["server-1"]._server
    server.mesh.calls.memory.add([RememberedPair("job", "shop", "tcp", 1, time.time())], time.time())
    assert re.search("for job => shop, .* -since", await lictor(dc, "intentions", "learn", "-apply", code=1))
    assert await stored(dc) == {"*": []}
    await lictor(dc, "intentions", "create", "job", "shop")
    await lictor(dc, "intentions", "learn", "-apply")


async def test_a_file_names_the_service_that_it_skips_and_is_no_error(dc: Datacenter) -> None:
    record(dc, "web", "npm", "/health", "/packages/@acme%2Fui")
    output = await lictor(dc, "intentions", "learn", "-format", "hcl")
    assert "Warning: the file has no new intention for npm" in output
    assert '"npm"' not in output


async def test_permissions_without_a_path_settle_a_call_that_cannot_be_placed(dc: Datacenter) -> None:
    await dc.put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Meta": {"lictor-intentions": "record"}})
    record(dc, "edge", "shop", "/cart", "/../etc/passwd")
    await lictor(dc, "intentions", "create", "edge", "shop")
    assert "write the caller's permissions yourself" in await lictor(dc, "intentions", "learn", "-apply", code=1)
    permissions = [{"Action": "allow", "HTTP": {"Methods": ["GET"]}}]
    await dc.put("/v1/connect/intentions/exact?source=edge&destination=shop", {"Permissions": permissions})
    assert "Nothing to do" in await lictor(dc, "intentions", "learn", "-apply")
