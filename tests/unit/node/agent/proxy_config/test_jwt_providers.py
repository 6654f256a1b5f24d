"""How JWT keys get from their providers to the sidecars that need them."""

import asyncio
import base64
import json
from pathlib import Path
from typing import Any

import pytest

from node.agent.proxy_config.key_sets import KeySets
from node.security.login import fetch
from raftstate.entries.kinds.jwt_provider import KeySource, LocalKeys, RemoteKeys
from tests.support.api.http_api import Node, serving
from tests.support.api.sidecar_stream import SERVER_SIDECAR, open_stream, register
from tests.support.promises import eventually
from tests.support.trust.jwt_entries import ENTRY, INTENTIONS, SIDECAR
from tests.support.trust.provider import Signer, provider


async def refused(node: Node, entry: dict[str, Any]) -> str:
    return await node.put("/v1/config", entry, status=400)


async def test_a_sidecar_gets_the_keys_of_the_providers_that_its_intentions_name(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, provider() as okta:
        await register(node)
        assert "protocol 'tcp'" in await refused(node, INTENTIONS)
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "echo-server", "Protocol": "http"})
        await node.put("/v1/config", INTENTIONS)
        stream = await open_stream(node, SIDECAR, SERVER_SIDECAR, pid="7")
        await stream.until(lambda known: known.get("JwtProviders"))
        assert "there is no jwt-provider" in stream.known["JwtProviders"][0]["Problem"]
        assert stream.known["Intentions"][0]["Action"] == "allow-jwt"

        remote = {"URI": f"{okta.url}/keys", "CacheDuration": "1h"}
        await node.put("/v1/config", ENTRY | {"Issuer": okta.url, "JSONWebKeySet": {"Remote": remote}})
        await stream.until(lambda known: okta.signer.id in known["JwtProviders"][0]["KeySet"])
        assert stream.known["JwtProviders"][0]["Issuer"] == okta.url
        assert okta.asked == ["keys"]

        okta.signer = Signer()
        body = {"UnknownKeys": ["okta", "else"]}
        await node.put(f"/v1/agent/connect/answer/{SIDECAR}", body, headers={"X-Lictor-Pid": "7"})
        await stream.until(lambda known: okta.signer.id in known["JwtProviders"][0]["KeySet"])
        assert okta.asked == ["keys", "keys"]
        stream.response.close()


async def test_intentions_show_jwt_requirements_as_written_and_apply_them_to_all_sources(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "echo-server", "Protocol": "http"})
        await node.put("/v1/config", INTENTIONS)
        shown = await node.get("/v1/config/service-intentions/echo-server")
        assert (shown["Sources"][0]["Action"], shown["JWT"]["Providers"][0]["Name"]) == ("allow", "okta")
        await node.put("/v1/config", shown)
        assert (await node.get("/v1/config/service-intentions/echo-server"))["Sources"] == shown["Sources"]
        exact = "/v1/connect/intentions/exact?source=web&destination=echo-server"
        await node.put(exact, {"Action": "allow"})
        row = await node.get(exact)
        assert (row["Action"], row["JWT"]) == ("allow", shown["JWT"])
        await node.put(exact, {"Action": "allow", "JWT": None})
        shown = await node.get("/v1/config/service-intentions/echo-server")
        by_source = {one["Name"]: one.get("JWT") for one in shown["Sources"]}
        assert (by_source["web"], by_source["echo-client"], "JWT" in shown) == (None, row["JWT"], False)
        await node.put("/v1/config", shown)
        assert (await node.get("/v1/config/service-intentions/echo-server"))["Sources"] == shown["Sources"]
        await node.put("/v1/config", {**INTENTIONS, "JWT": None})
        assert "JWT" not in await node.get("/v1/config/service-intentions/echo-server")
        row = await node.get("/v1/connect/intentions/exact?source=echo-client&destination=echo-server")
        assert (row["Action"], "JWT" in row) == ("allow", False)


async def test_an_unsatisfiable_entry_is_rejected_by_name(tmp_path: Path) -> None:
    private = base64.b64encode(json.dumps({"keys": [{"kty": "RSA", "d": "x"}]}).encode()).decode()
    uri = {"URI": "https://login.example.com/keys"}
    async with serving(tmp_path) as node:
        for source, more, said in (
            ({}, {}, "must have either Local or Remote"),
            ({"Local": {}}, {}, "must have either JWKS or Filename"),
            ({"Local": {"JWKS": "x"}}, {}, "Local.JWKS: must be a JSON Web Key Set"),
            ({"Local": {"JWKS": private}}, {}, "has a private or shared key"),
            ({"Local": {"Filename": "keys.json"}}, {}, "must be an absolute path"),
            ({"Remote": {"URI": "ftp://x"}}, {}, "Remote.URI: must be a URL"),
            (
                {"Remote": uri | {"JWKSCluster": {"DiscoveryType": "EDS"}}},
                {},
                "DiscoveryType: 'EDS' is specific to Envoy",
            ),
            ({"Remote": uri}, {"Locations": [{}]}, "Locations[0]: must have exactly one of"),
            ({"Remote": uri}, {"Forwarding": {}}, "Forwarding: must have a HeaderName"),
            ({"Remote": uri}, {"Forwarding": {"HeaderName": "Host"}}, "'Host' cannot be used"),
        ):
            text = await refused(node, ENTRY | {"JSONWebKeySet": source} | more)
            assert said in text, text


async def test_keys_stay_cached_while_their_source_is_unreachable_even_after_a_restart(tmp_path: Path) -> None:
    async with provider() as okta:
        source = KeySource(remote=RemoteKeys(f"{okta.url}/keys"))
        before = KeySets(tmp_path)
        held = before.acquire(source)
        assert before.acquire(source) is held, "sidecars share it"
        await eventually(lambda: held.text)
        await eventually(lambda: list(tmp_path.glob("*.json")))
        await before.close()
    after = KeySets(tmp_path)
    again = after.acquire(source)
    await eventually(lambda: again.text)
    assert again.text == held.text
    again.request_refetch()
    await asyncio.sleep(0)
    assert again.text == held.text
    await after.close()


@pytest.mark.slow
async def test_a_key_file_is_reloaded_and_a_damaged_one_is_ignored(tmp_path: Path) -> None:
    path, old, new = tmp_path / "keys", Signer(), Signer()
    sets = KeySets(tmp_path)
    held = sets.acquire(KeySource(local=LocalKeys(filename=str(path))))
    changes: list[str] = []
    held.listen(lambda: changes.append(held.problem))
    await eventually(lambda: "No such file" in held.problem)
    path.write_text(json.dumps({"keys": [old.jwk()]}))
    await eventually(lambda: old.id in held.text)
    path.write_text("{")
    await asyncio.sleep(0)
    path.write_text(json.dumps({"keys": [new.jwk()]}))
    await eventually(lambda: new.id in held.text)
    assert changes[-1] == ""
    await sets.close()


def test_key_refreshes_allow_a_burst_and_are_then_rate_limited() -> None:
    now = [0.0]
    limiter = fetch.refetch_limit()
    assert [limiter.take(now[0]) for _ in range(fetch.REFETCH_BURST + 1)] == [True] * fetch.REFETCH_BURST + [False]
    assert limiter.wait_s(now[0]) == pytest.approx(fetch.REFETCH_INTERVAL_S)
    now[0] += fetch.REFETCH_INTERVAL_S
    assert [limiter.take(now[0]), limiter.take(now[0])] == [True, False]


@pytest.mark.slow
async def test_status_reports_keys_that_cannot_be_refreshed(tmp_path: Path) -> None:
    path, keys = tmp_path / "keys", json.dumps({"keys": [Signer().jwk()]})
    path.write_text(keys)
    async with serving(tmp_path) as node:

        async def until_reported(expected: bool) -> None:
            for _ in range(200):
                if ("cannot refresh its keys" in json.dumps(await node.get("/v1/mesh/status"))) == expected:
                    return
                await asyncio.sleep(0.1)
            pytest.fail(f"the refresh error is {'not' if expected else 'still'} reported")

        await register(node)
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "echo-server", "Protocol": "http"})
        await node.put("/v1/config", ENTRY | {"JSONWebKeySet": {"Local": {"Filename": str(path)}}})
        await node.put("/v1/config", INTENTIONS)
        stream = await open_stream(node, SIDECAR, SERVER_SIDECAR, pid="7")
        await stream.until(lambda known: any(item.get("KeySet") for item in known.get("JwtProviders", ())))
        path.unlink()
        await until_reported(True)
        path.write_text(keys)
        await until_reported(False)
