"""The ``kubernetes`` auth method, against a mock API server on loopback."""

import json
from pathlib import Path
from typing import Any

import jwt
import pytest

from cli.main import main
from node.migration.importing.rows import method_row
from raftstate.model.levels import level_required_by_value
from raftstate.model.rows.auth_method import AuthMethod
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.fake_agent import agent
from tests.support.api.http_api import Node
from tests.support.trust.certs import TestCA
from tests.support.trust.token_review import REVIEWER, api_server
from tests.unit.node.api.http.acl.support_acl_api import get, put


async def create_method(node: Node, config: dict[str, str]) -> Any:
    method = await put(node, "/v1/acl/auth-method", {"Name": "k8s", "Type": "kubernetes", "Config": config})
    rule = {"BindType": "service", "BindName": "${serviceaccount.name}", "Selector": "serviceaccount.namespace==shop"}
    await put(node, "/v1/acl/binding-rule", rule | {"AuthMethod": "k8s"})
    return method


async def login(node: Node, bearer: str) -> tuple[int, str]:
    """Return the status, and the token's service or the error."""
    status, text, _ = await ask(node, "POST", "/v1/acl/login", json={"AuthMethod": "k8s", "BearerToken": bearer})
    return status, json.loads(text)["ServiceIdentities"][0]["ServiceName"] if status == 200 else text


async def test_only_service_accounts_that_kubernetes_confirms_can_log_in(tmp_path: Path) -> None:
    async with api_server(tmp_path) as config, guarded(tmp_path) as node:
        await create_method(node, config)
        assert await login(node, "web.pod.token") == (200, "web")
        assert await login(node, "annotated.pod.token") == (200, "billing")
        for bearer, reason in {
            "other.pod.token": "no binding rule",
            "human.user.token": "does not belong to a service account",
            "odd.name.token": "does not belong to a service account",
            "unknown.pod.token": "Kubernetes does not accept it: 'bad'",
            "nonsense": "not a JWT",
        }.items():
            status, text = await login(node, bearer)
            assert (status, reason in text) == (403, True), text


async def test_an_audience_and_a_pod_must_be_confirmed_by_kubernetes(tmp_path: Path) -> None:
    """The mock, like an authenticator without audiences, confirms neither."""
    async with api_server(tmp_path) as config, guarded(tmp_path) as node:
        await create_method(node, config)
        for change, reason in (({"Audiences": ["lictor"]}, "audience lictor"), ({"NodePrefix": "a-"}, "name a pod")):
            await put(node, "/v1/acl/auth-method/k8s", {"Config": config | change})
            status, text = await login(node, "web.pod.token")
            assert (status, reason in text) == (403, True), text


async def test_login_fails_with_a_wrong_ca_or_reviewer_token(tmp_path: Path) -> None:
    async with api_server(tmp_path) as config, guarded(tmp_path) as node:
        await create_method(node, config)
        for change, reason in (
            ({"CACert": TestCA().root_pem}, "cannot fetch"),
            ({"ServiceAccountJWT": "revoked.account.token"}, "replace it with a token that does not expire"),
            ({"ServiceAccountJWT": "powerless.account.token"}, "must be allowed to create tokenreviews"),
        ):
            await put(node, "/v1/acl/auth-method/k8s", {"Config": config | change})
            status, text = await login(node, "web.pod.token")
            assert (status, reason in text) == (502, True), text


async def test_the_reviewer_token_is_encrypted_and_survives_an_update_and_an_import(tmp_path: Path) -> None:
    async with api_server(tmp_path) as config, guarded(tmp_path) as node:
        method = await create_method(node, config)
        assert method["Config"] == config
        stored = (await node.backend.query("acl.auth_method", {"name": "k8s"})).decode(AuthMethod)
        assert REVIEWER not in repr(stored)
        assert level_required_by_value(stored).level == 2
        redacted = await get(node, "/v1/acl/auth-method/k8s", await token_with(node.backend, 'acl = "read"'))
        assert REVIEWER not in json.dumps(redacted)
        await put(node, "/v1/acl/auth-method/k8s", redacted)
        assert await login(node, "web.pod.token") == (200, "web")
        assert REVIEWER in repr(method_row(method))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"Host": ""}, "Config.Host is required"),
        ({"Host": "http://kubernetes.example"}, "Host must use https"),
        ({"CACert": "text"}, "CACert holds no certificate"),
        ({"ServiceAccountJWT": ""}, "Config.ServiceAccountJWT is required"),
        ({"ServiceAccountJWT": "text"}, "ServiceAccountJWT is not a JWT"),
        ({"BoundIssuer": "me"}, "'BoundIssuer' must not be set for type 'kubernetes'"),
    ],
)
async def test_an_invalid_method_is_rejected(tmp_path: Path, change: dict[str, str], message: str) -> None:
    config = {"Host": "127.0.0.1:1", "CACert": TestCA().root_pem, "ServiceAccountJWT": REVIEWER} | change
    async with guarded(tmp_path) as node:
        body = {"Name": "k8s", "Type": "kubernetes", "Config": config}
        status, text, _ = await ask(node, "PUT", "/v1/acl/auth-method", ROOT, json=body)
        assert (status, message in text) == (400, True), text


async def test_binding_rules_may_use_only_the_fields_of_a_service_account(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await create_method(node, {"Host": "127.0.0.1:1", "CACert": TestCA().root_pem, "ServiceAccountJWT": REVIEWER})
        for change in ({"Selector": "value.team == a"}, {"BindName": "${serviceaccount.team}"}):
            rule = {"AuthMethod": "k8s", "BindType": "service", "BindName": "web"} | change
            assert (await ask(node, "PUT", "/v1/acl/binding-rule", ROOT, json=rule))[0] == 400


@pytest.mark.parametrize(("claims", "warns"), [({"exp": 2_000_000_000}, True), ({"sub": "reviewer"}, False)])
def test_the_cli_warns_about_a_reviewer_token_that_expires(
    claims: dict[str, Any], warns: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = ("-name", "k8s", "-type", "kubernetes", "-kubernetes-service-account-jwt", jwt.encode(claims, "k" * 32))
    with agent(lambda number, path: (200, b'{"Name": "k8s", "Type": "kubernetes"}')) as fake:
        assert main(["acl", "auth-method", "create", *flags, "-format=json", "-http-addr", fake.address]) == 0
    assert ("ServiceAccountJWT expires at 2033-05-18" in capsys.readouterr().err) == warns
