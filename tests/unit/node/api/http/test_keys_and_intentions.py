"""Intentions, keys, sessions and transactions through the HTTP API."""

import asyncio
import base64
import json
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from node.api.http.requests.context import HttpOptions
from tests.support.api.http_api import serving
from tests.support.promises import PATIENCE_S, eventually
from tests.unit.node.api.http.support_api import text


async def test_intentions_by_pair_and_by_id(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        exact = "/v1/connect/intentions/exact?source=web&destination=default/db"
        assert (await text(node, "GET", exact))[0] == 404
        assert await node.put(exact, {"Action": "allow", "Description": "d"}) == "true"
        row = await node.get(exact)
        assert row["Precedence"] == 9
        assert (row["SourceName"], row["DestinationName"], row["SourceType"]) == ("web", "db", "consul")
        assert "SourceService" not in row
        by_id = f"/v1/connect/intentions/{row['ID']}"
        assert await node.get(by_id) == row
        check = "/v1/connect/intentions/check?source=web&destination=db"
        assert (await node.get(check))["Allowed"] is True
        await node.put(by_id, {"SourceName": "web", "DestinationName": "db", "Action": "deny"})
        assert (await node.get(check))["Allowed"] is False
        body = {"SourceName": "web", "DestinationName": "db", "Action": "allow"}
        status, said = await text(node, "POST", "/v1/connect/intentions", json=body)
        assert status >= 400
        assert "duplicate" in said
        match = await node.get("/v1/connect/intentions/match?by=destination&name=db")
        assert [one["ID"] for one in match["db"]] == [row["ID"]]
        assert await text(node, "DELETE", exact) == (200, "true")
        assert (await text(node, "GET", by_id))[0] == 404
        assert (await text(node, "GET", "/v1/connect/intentions/not-a-uuid"))[0] == 400
        assert (await text(node, "GET", "/v1/connect/intentions/match"))[0] == 500


async def test_l7_intention_counts_as_deny_for_check_and_authorize(tmp_path: Path) -> None:
    body = {"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/", "Methods": ["GET"]}}]}
    async with serving(tmp_path) as node:
        await node.put("/v1/connect/intentions/exact?source=web&destination=db", body)
        row = await node.get("/v1/connect/intentions/exact?source=web&destination=db")
        assert row["Permissions"] == body["Permissions"]
        assert "Action" not in row
        assert not (await node.get("/v1/connect/intentions/check?source=web&destination=db"))["Allowed"]
        trust = (await node.get("/v1/agent/connect/ca/roots"))["TrustDomain"]
        ask = {
            "Target": "db",
            "ClientCertURI": f"spiffe://{trust}/ns/default/dc/dc1/svc/web",
            "ClientCertSerial": "1",
        }
        async with node.http.post(node.url + "/v1/agent/connect/authorize", json=ask) as answer:
            assert (await answer.json())["Authorized"] is False
        await node.put("/v1/connect/intentions/exact?source=web&destination=db", {"Action": "allow"})

        async def authorized() -> bool:
            async with node.http.post(node.url + "/v1/agent/connect/authorize", json=ask) as answer:
                return bool((await answer.json())["Authorized"])

        async with asyncio.timeout(PATIENCE_S):
            while not await authorized():
                pass
        await node.put("/v1/connect/revocations", {"Kind": "service", "Value": "web"})
        async with asyncio.timeout(PATIENCE_S):
            while await authorized():
                pass


async def test_kv_rules(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        async with node.http.get(node.url + "/v1/kv/a") as answer:
            assert (answer.status, await answer.read()) == (404, b"")
            assert int(answer.headers["X-Consul-Index"]) >= 1
        assert await text(node, "PUT", "/v1/kv/a/b?flags=42", data=b"hi") == (200, "true")
        row = (await node.get("/v1/kv/a/b"))[0]
        assert base64.b64decode(row["Value"]) == b"hi"
        assert (row["Flags"], row["LockIndex"], "Session" in row) == (42, 0, False)
        assert await text(node, "GET", "/v1/kv/a/b?raw") == (200, "hi")
        assert await text(node, "PUT", "/v1/kv/a/b?cas=1", data=b"no") == (200, "false")
        assert await text(node, "PUT", "/v1/kv/empty", data=b"") == (200, "true")
        assert (await node.get("/v1/kv/empty"))[0]["Value"] is None
        assert await node.get("/v1/kv/a?keys&separator=/") == ["a/"]
        assert [one["Key"] for one in await node.get("/v1/kv/?recurse")] == ["a/b", "empty"]
        assert (await text(node, "PUT", "/v1/kv/a?acquire=x&cas=1", data=b""))[0] == 400
        assert (await text(node, "GET", "/v1/kv/"))[0] == 400
        assert (await text(node, "PUT", "/v1/kv/a?acquire=nope", data=b""))[1].startswith('invalid session "nope"')
        assert await text(node, "DELETE", "/v1/kv/a?recurse") == (200, "true")
        assert (await text(node, "GET", "/v1/kv/a/b"))[0] == 404
        assert await text(node, "PUT", "/v1/kv/odd%2Fkey%20%C3%BC", data=b"1") == (200, "true")
        assert (await node.get("/v1/kv/odd/key%20%C3%BC"))[0]["Key"] == "odd/key ü"


async def test_sessions_and_locks(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await eventually(lambda: node.agent.sync.pending == 0)
        one = json.loads(await node.put("/v1/session/create"))["ID"]
        info = (await node.get(f"/v1/session/info/{one}"))[0]
        assert (info["Node"], info["LockDelay"], info["Behavior"]) == ("n1", 15_000_000_000, "release")
        assert await text(node, "PUT", f"/v1/kv/lock?acquire={one}", data=b"me") == (200, "true")
        assert (await node.get("/v1/kv/lock"))[0]["Session"] == one
        assert [row["ID"] for row in await node.get("/v1/session/node/n1")] == [one]
        assert json.loads(await node.put(f"/v1/session/renew/{one}"))[0]["ID"] == one
        assert await node.put(f"/v1/session/destroy/{one}") == "true"
        assert await node.get("/v1/session/list") == []
        assert (await text(node, "PUT", f"/v1/session/renew/{one}"))[0] == 404
        for body, checks in (
            ({}, ["serfHealth"]),
            ({"ServiceChecks": None}, ["serfHealth"]),
            ({"Checks": []}, []),
            ({"Checks": None}, []),
            ({"Checks": None, "NodeChecks": ["serfHealth"]}, []),
        ):
            made = json.loads(await node.put("/v1/session/create", body))["ID"]
            assert (await node.get(f"/v1/session/info/{made}"))[0]["NodeChecks"] == checks, body
        status, said = await text(node, "PUT", "/v1/session/create", json={"TTL": "1s"})
        assert (status, said.startswith("Invalid Session TTL")) == (500, True)
        for ttl, named in (("15", '15 has no unit: write "15s"'), ("soon", "invalid duration 'soon'")):
            status, said = await text(node, "PUT", "/v1/session/create", json={"TTL": ttl})
            assert (status, f"TTL: {named}" in said) == (400, True), said


async def test_shorter_sessions_are_configured(tmp_path: Path) -> None:
    async with serving(tmp_path, http_options=HttpOptions(session_ttl_min_s=1.0)) as node:
        await eventually(lambda: node.agent.sync.pending == 0)
        assert (await text(node, "PUT", "/v1/session/create", json={"TTL": "1s"}))[0] == 200
        assert "[1s=24h0m0s]" in (await text(node, "PUT", "/v1/session/create", json={"TTL": "900ms"}))[1]


async def test_txn_is_atomic(tmp_path: Path) -> None:
    def kv(verb: str, key: str, value: bytes = b"", **more: Any) -> dict[str, Any]:
        return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value).decode(), **more}}

    async with serving(tmp_path) as node:
        async with node.http.put(node.url + "/v1/txn", json=[kv("set", "x", b"1"), kv("get", "x")]) as answer:
            body = await answer.json()
            assert (answer.status, body["Errors"]) == (200, None)
            assert body["Results"][1]["KV"]["Value"] == base64.b64encode(b"1").decode()
        async with node.http.put(
            node.url + "/v1/txn", json=[kv("set", "y", b"1"), kv("cas", "x", b"2", Index=1)]
        ) as answer:
            body = await answer.json()
            assert (answer.status, body["Errors"][0]["OpIndex"]) == (409, 1)
        assert (await text(node, "GET", "/v1/kv/y"))[0] == 404
        assert (await text(node, "PUT", "/v1/txn", json=[kv("set", str(i)) for i in range(128)]))[0] == 200
        status, said = await text(node, "PUT", "/v1/txn", json=[kv("set", str(i)) for i in range(129)])
        assert (status, "(129 > 128)" in said) == (413, True)


@pytest.mark.parametrize(
    ("http", "part"),
    [
        ({"PathRegex": "/api/("}, "regular expression"),
        ({"PathExact": "/a", "PathPrefix": "/b"}, "only one of"),
        ({"PathPrefix": "/a/../b"}, "can never match"),
        ({"Header": [{"Name": "x", "Regex": "[", "Present": False}]}, "regular expression"),
        ({"Header": [{"Name": "x"}]}, "exactly one of"),
    ],
)
async def test_a_permission_that_can_not_be_compiled_is_400(tmp_path: Path, http: dict[str, Any], part: str) -> None:
    async with serving(tmp_path) as node:
        pair = "/v1/connect/intentions/exact?source=web&destination=api"
        good = {"Permissions": [{"Action": "allow", "HTTP": {"PathRegex": "/api/.*"}}]}
        bad = {"Permissions": [*good["Permissions"], {"Action": "allow", "HTTP": http}]}
        said = await node.put(pair, bad, status=400)
        assert "Permissions[1]" in said
        assert part in said
        assert "Permissions[0]: action" in await node.put(pair, {"Permissions": [{"Action": "may"}]}, status=400)
        assert await node.get("/v1/connect/intentions") == []
        await node.put(pair, good)
        (stored,) = await node.get("/v1/connect/intentions")
        whole = {"SourceName": "web", "DestinationName": "api", **bad}
        await node.put(f"/v1/connect/intentions/{stored['ID']}", whole, status=400)
        assert (await node.get("/v1/connect/intentions"))[0]["Permissions"] == stored["Permissions"]


async def test_revoking_an_id_names_its_nodes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with serving(tmp_path) as node:
        for name, service in (("alpha", "api"), ("bravo", "api"), ("charlie", "db")):
            instance = {"Service": service, "ID": "api"}
            await node.put("/v1/catalog/register", {"Node": name, "Address": "10.0.0.1", "Service": instance})
        revoke = ["identity", "revoke", "-http-addr", node.url, "-service-id", "api"]
        assert await asyncio.to_thread(main, revoke) == 0
        assert "on alpha, bravo, charlie\nWarning: all 3 instances" in capsys.readouterr().err
        assert await asyncio.to_thread(main, [*revoke, "-service", "db"]) == 0
        assert capsys.readouterr().err == "This ID is registered on charlie\n"


async def test_revoking_an_unregistered_name_says_so(tmp_path: Path) -> None:
    """A misspelt name would leave a stolen identity in use."""

    async def unregistered(**subject: str) -> bool:
        async with node.http.put(f"{node.url}/v1/connect/revocations", json=subject) as answer:
            assert answer.status == 200
            return answer.headers.get("X-Lictor-Unregistered") == "true"

    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "web", "ID": "web-1", "Port": 80})
        await node.put("/v1/agent/service/register", {"Name": "api", "Port": 81})
        await eventually(lambda: node.agent.sync.pending == 0)
        assert not await unregistered(Kind="instance", Value="web-1")
        assert not await unregistered(Kind="instance", Value="web-1", Service="web")
        assert not await unregistered(Kind="instance", Value="api")
        assert not await unregistered(Kind="service", Value="web")
        assert not await unregistered(Kind="serial", Value="0a")
        assert await unregistered(Kind="instance", Value="web")
        assert await unregistered(Kind="instance", Value="web-2")
        assert await unregistered(Kind="service", Value="web-1")
        assert await unregistered(Kind="service", Value="wbe")
