"""Logging in over HTTP, with JWTs from a provider on loopback and through a browser."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from node.security.login import fetch
from node.security.login.verify import BadToken, verify_token
from raftstate.model.rows.auth_method import MethodConfig
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node
from tests.support.trust.provider import CLIENT, SECRET, Provider, Signer, provider
from tests.unit.node.api.http.acl.support_acl_api import get, put

REDIRECT = "http://localhost:8550/oidc/callback"
MAPPINGS = {"ClaimMappings": {"team": "team"}, "ListClaimMappings": {"groups": "groups"}}


async def post(node: Node, path: str, body: Any = None, token: str = "") -> tuple[int, Any]:
    status, text, _ = await ask(node, "POST", f"/v1/acl/{path}", token, json=body)
    return status, json.loads(text) if status == 200 else text


async def with_method(node: Node, **config: Any) -> dict[str, Any]:
    body = {"Name": "ci", "Type": "jwt", "MaxTokenTTL": "1h", "Config": MAPPINGS | config}
    made = await put(node, "/v1/acl/auth-method", body)
    rule = {"AuthMethod": "ci", "BindType": "service", "BindName": "${value.team}", "Selector": 'value.team != ""'}
    await put(node, "/v1/acl/binding-rule", rule)
    assert isinstance(made, dict)
    return made


async def test_login_exchanges_a_jwt_for_an_expiring_token_and_logout_deletes_it(tmp_path: Path) -> None:
    signer = Signer()
    async with guarded(tmp_path) as node:
        made = await with_method(node, JWTValidationPubKeys=[signer.pem()])
        assert made["MaxTokenTTL"] == "1h0m0s"
        assert made["Config"] == {**MAPPINGS, "JWTValidationPubKeys": [signer.pem()]}
        body = {"AuthMethod": "ci", "BearerToken": signer.token(team="web"), "Meta": {"job": "7"}}
        status, token = await post(node, "login", body)
        assert status == 200, token
        assert token["Description"] == 'token created via login: {"job": "7"}'
        assert token["ServiceIdentities"] == [{"ServiceName": "web"}]
        assert (token["AuthMethod"], token["Local"], "ExpirationTime" in token) == ("ci", True, True)
        secret = token["SecretID"]
        assert await get(node, "/v1/acl/token/self", secret) == token
        assert [one["AccessorID"] for one in await get(node, "/v1/acl/tokens?authmethod=ci")] == [token["AccessorID"]]
        await put(node, "/v1/agent/service/register", {"Name": "web"}, secret)
        assert (await ask(node, "PUT", "/v1/agent/service/register", secret, json={"Name": "db"}))[0] == 403
        path = f"/v1/acl/token/{token['AccessorID']}/clone"
        assert (await ask(node, "PUT", path, ROOT, json={}))[:2] == (
            400,
            "Cannot clone a token created from an auth method: log in again",
        )
        assert await post(node, "logout", token=secret) == (200, True)
        assert (await ask(node, "GET", "/v1/acl/token/self", secret))[0] == 403
        assert (await post(node, "logout", token=secret))[0] == 403
        assert (await post(node, "logout"))[0] == 403
        other = await token_with(node.backend, "")
        assert await post(node, "logout", token=other) == (
            403,
            "Permission denied: token wasn't created via login",
        )


async def test_the_regular_expressions_of_a_selector_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftstate.entries.entry_limits.REGEX_INSTRUCTIONS_MAX", 5000)
    async with guarded(tmp_path) as node:
        await with_method(node, JWTValidationPubKeys=[Signer().pem()])
        for count, expected in (2, 200), (10, 400):
            selector = " or ".join(f'value.team matches "a{{1000}}{number}"' for number in range(count))
            rule = {"AuthMethod": "ci", "BindType": "service", "BindName": "web", "Selector": selector}
            status, text, _ = await ask(node, "PUT", "/v1/acl/binding-rule", ROOT, json=rule)
            assert status == expected, text
        assert "regular expressions are too large" in text


async def test_a_login_with_no_bindings_or_an_invalid_jwt_is_rejected(tmp_path: Path) -> None:
    signer = Signer()
    async with guarded(tmp_path) as node:
        await with_method(node, JWTValidationPubKeys=[signer.pem()])
        for name, bearer, reason in (
            ("ci", signer.token(), "no binding rule"),
            ("ci", signer.token(_claim_names={"groups": "src1"}), "only a reference for 'groups'"),
            ("ci", signer.token(hasgroups=True), "only a reference for 'groups'"),
            ("ci", signer.token(team="Web"), "lower-case"),
            ("ci", Signer().token(team="web"), "not signed by a known key"),
            ("ci", signer.token(team="web", exp=int(time.time()) - 300), "expired"),
            ("ci", "", "not a JSON Web Token"),
            ("other", signer.token(team="web"), "auth method 'other' not found"),
        ):
            status, text = await post(node, "login", {"AuthMethod": name, "BearerToken": bearer})
            assert (status, reason in text) == (403, True), text
        assert len(await get(node, "/v1/acl/tokens")) == 1, "the anonymous one"
        assert (await ask(node, "PUT", "/v1/acl/login", json={}))[0] == 405


@pytest.mark.parametrize("named", ["anew", "as before", "not at all"])
async def test_keys_are_fetched_and_fetched_again_when_the_provider_changes_them(tmp_path: Path, named: str) -> None:
    async with provider() as idp, guarded(tmp_path) as node:
        await with_method(node, OIDCDiscoveryURL=idp.url)
        idp.asked.clear()
        body = {"AuthMethod": "ci", "BearerToken": idp.signer.token(iss=idp.url, team="web", aud="any")}
        for _ in range(3):
            assert (await post(node, "login", body))[0] == 200
        assert idp.asked == ["discovery", "keys"]
        before, idp.signer = idp.signer, Signer()
        idp.signer.id = {"anew": idp.signer.id, "as before": before.id}.get(named, "")
        fresh = {"AuthMethod": "ci", "BearerToken": idp.signer.token(iss=idp.url, team="web")}
        assert (await post(node, "login", fresh))[0] == 200
        assert idp.asked == ["discovery", "keys", "keys"]
        for _ in range(2 * fetch.REFETCH_BURST):
            assert (await post(node, "login", body))[0] == 403, "its key has gone"
        assert len(idp.asked) <= 3 + fetch.REFETCH_BURST, "anybody may send such a token"
        assert (await post(node, "login", fresh))[0] == 200
        elsewhere = {"AuthMethod": "ci", "BearerToken": idp.signer.token(iss="http://elsewhere", team="web")}
        assert (await post(node, "login", elsewhere))[0] == 403


async def with_browser(node: Node, idp: Provider) -> dict[str, Any]:
    config = {
        "OIDCDiscoveryURL": idp.url,
        "OIDCClientID": CLIENT,
        "OIDCClientSecret": SECRET,
        "AllowedRedirectURIs": [REDIRECT],
    }
    made = await put(node, "/v1/acl/auth-method", {"Name": "sso", "Type": "oidc", "Config": MAPPINGS | config})
    rule = {"AuthMethod": "sso", "BindType": "templated-policy", "BindName": "builtin/service"}
    await put(node, "/v1/acl/binding-rule", rule | {"BindVars": {"Name": "${value.team}"}})
    assert isinstance(made, dict)
    return made


async def test_a_browser_logs_in_at_the_provider(tmp_path: Path) -> None:
    async with provider() as idp, guarded(tmp_path) as node:
        made = await with_browser(node, idp)
        assert made["Config"]["OIDCClientSecret"] == SECRET
        reader = await token_with(node.backend, 'acl = "read"')
        assert (await get(node, "/v1/acl/auth-method/sso", reader))["Config"]["OIDCClientSecret"] == "<hidden>"
        idp.userinfo = {"sub": "jo", "team": "web"}
        begin = {"AuthMethod": "sso", "RedirectURI": REDIRECT, "ClientNonce": "mine", "Meta": {"from": "cli"}}
        status, answer = await post(node, "oidc/auth-url", begin)
        assert status == 200, answer
        address = URL(answer["AuthURL"])
        assert str(address.with_query(None)) == f"{idp.url}/authorize"
        code, state = idp.browse(dict(address.query)), address.query["state"]
        end = {"AuthMethod": "sso", "State": state, "Code": code, "ClientNonce": "mine"}
        for wrong in ({"ClientNonce": "another's"}, {"State": state[:-4] + "AAAA"}, {"State": ""}, {"State": "é"}):
            assert (await post(node, "oidc/callback", end | wrong))[0] == 403, wrong
        status, token = await post(node, "oidc/callback", end)
        assert status == 200, token
        assert token["Description"] == 'token created via OIDC login: {"from": "cli"}'
        assert token["TemplatedPolicies"] == [
            {"TemplateName": "builtin/service", "TemplateVariables": {"name": "web"}}
        ]
        await put(node, "/v1/agent/service/register", {"Name": "web"}, token["SecretID"])
        assert (await post(node, "oidc/callback", end))[0] != 200, "a code is good for one login"
        other = begin | {"RedirectURI": "http://elsewhere/"}
        assert "unauthorized redirect_uri" in (await post(node, "oidc/auth-url", other))[1]
        assert (await post(node, "login", {"AuthMethod": "sso", "BearerToken": idp.signer.token()}))[0] == 400


async def browser_login(node: Node, idp: Provider) -> tuple[int, Any]:
    begin = {"AuthMethod": "sso", "RedirectURI": REDIRECT, "ClientNonce": "mine"}
    address = URL((await post(node, "oidc/auth-url", begin))[1]["AuthURL"])
    end = {"AuthMethod": "sso", "State": address.query["state"], "Code": idp.browse(dict(address.query))}
    return await post(node, "oidc/callback", end | {"ClientNonce": "mine"})


@pytest.mark.parametrize("listed", [(), ("client_secret_post",), ("client_secret_basic", "client_secret_post")])
@pytest.mark.parametrize("way", ["client_secret_basic", "client_secret_post"])
async def test_the_client_secret_is_sent_in_the_form_that_the_provider_supports(
    tmp_path: Path, way: str, listed: tuple[str, ...]
) -> None:
    async with provider() as idp, guarded(tmp_path) as node:
        idp.takes_secret, idp.listed_methods, idp.claims = (way,), listed, {"team": "web"}
        await with_browser(node, idp)
        status, token = await browser_login(node, idp)
        assert status == 200, token


async def test_signed_userinfo_counts_only_with_the_key_of_the_provider(tmp_path: Path) -> None:
    async with provider() as idp, guarded(tmp_path) as node:
        await with_browser(node, idp)
        idp.claims = {"team": "from-token"}
        idp.userinfo = {"team": "from-userinfo"}
        for signer, team in ((idp.signer, "from-userinfo"), (Signer(), "from-token")):
            idp.userinfo_signer = signer
            _, token = await browser_login(node, idp)
            assert team in str(token["TemplatedPolicies"])


def test_only_google_may_omit_the_scheme_of_its_issuer() -> None:
    signer = Signer()

    def verify(host: str) -> Any:
        keys = [signer.key.public_key()]
        return verify_token(signer.token(iss=host), keys, MethodConfig(), issuer=f"https://{host}", now_s=time.time())

    assert verify("accounts.google.com")["sub"] == "jo"
    with pytest.raises(BadToken, match="issuer"):
        verify("accounts.example.com")


async def test_a_client_secret_stays_when_a_method_is_written_back_without_it(tmp_path: Path) -> None:
    async with provider() as idp, guarded(tmp_path) as node:
        made = await with_browser(node, idp)
        for secret in ("<hidden>", None):
            config = made["Config"] | {"OIDCClientSecret": secret}
            changed = await put(node, "/v1/acl/auth-method/sso", made | {"Config": config, "Description": "d"})
            assert (changed["Config"]["OIDCClientSecret"], changed["Description"]) == (SECRET, "d")
        assert SECRET.encode() not in b"".join([piece async for piece in node.backend.snapshot_save()])


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ({"Name": "a b"}, "Name"),
        ({"Type": "aws-iam"}, "Type should be one of jwt, oidc, kubernetes"),
        ({"Config": {"ServiceAccountJWT": "a.b.c"}}, "requires Type 'kubernetes'"),
        ({"Type": "aws-iam", "Config": {"BoundIAMPrincipalARNs": ["x"]}}, "set Type to jwt, oidc or kubernetes"),
        ({"TokenLocality": "here"}, "TokenLocality"),
        ({"MaxTokenTTL": "1s"}, "between 1m and 24h"),
        ({"Config": {}}, "exactly one of"),
        ({"Config": {"JWTValidationPubKeys": ["x"]}}, "JWTValidationPubKeys[0]"),
        ({"Config": {"JWKSURL": "file:///etc/passwd"}}, "JWKSURL must be a URL"),
        ({"Config": {"JWTValidationPubKeys": ["x"], "OIDCClientID": "x"}}, "'OIDCClientID' must not be set"),
        ({"Config": {"JWKSUrl": "x", "JWKSCACert": "x"}}, "JWKSURL"),
        ({"Config": {"BoundSubject": "x"}}, "unknown field 'BoundSubject'"),
        ({"Type": "oidc", "Config": {"OIDCDiscoveryURL": "http://x"}}, "'OIDCClientID' must be set"),
    ],
)
async def test_an_unusable_auth_method_is_rejected(tmp_path: Path, body: dict[str, Any], reason: str) -> None:
    async with guarded(tmp_path) as node:
        whole = {"Name": "m", "Type": "jwt", "Config": {"JWTValidationPubKeys": [Signer().pem()]}} | body
        status, text, _ = await ask(node, "PUT", "/v1/acl/auth-method", ROOT, json=whole)
        assert (status, reason in text) == (400, True), text
        assert await get(node, "/v1/acl/auth-methods") == []


async def test_deleting_a_method_deletes_its_rules_and_tokens(tmp_path: Path) -> None:
    signer = Signer()
    async with guarded(tmp_path) as node:
        await with_method(node, JWTValidationPubKeys=[signer.pem()])
        _, token = await post(node, "login", {"AuthMethod": "ci", "BearerToken": signer.token(team="web")})
        (rule,) = await get(node, "/v1/acl/binding-rules?authmethod=ci")
        changed = {"BindType": "role", "BindName": "r", "Description": "d"}
        assert (await put(node, f"/v1/acl/binding-rule/{rule['ID']}", changed))["AuthMethod"] == "ci"
        assert (await ask(node, "DELETE", "/v1/acl/auth-method/ci", ROOT))[:2] == (200, "true")
        assert await get(node, "/v1/acl/binding-rules") == []
        assert (await ask(node, "GET", f"/v1/acl/binding-rule/{rule['ID']}", ROOT))[0] == 404
        assert (await ask(node, "GET", "/v1/acl/token/self", token["SecretID"]))[0] == 403


@pytest.mark.parametrize(
    ("selector", "warning"),
    [
        ('value.team != ops and "team" in value and "a" not in list.groups', ""),
        ("value.taem != ops", "matches no login"),
        ('"taem" not in value', "matches no login"),
        ('list.groups not matches "^guest"', "admits no login"),
    ],
)
async def test_a_selector_that_cannot_work_gets_a_warning(tmp_path: Path, selector: str, warning: str) -> None:
    async with guarded(tmp_path) as node:
        await with_method(node, JWTValidationPubKeys=[Signer().pem()])
        rule = {"AuthMethod": "ci", "BindType": "service", "BindName": "web", "Selector": selector}
        status, _, headers = await ask(node, "PUT", "/v1/acl/binding-rule", ROOT, json=rule)
        assert (status, "X-Lictor-Warning" in headers) == (200, bool(warning))
        assert warning in headers.get("X-Lictor-Warning", "")


async def test_removing_a_claim_mapping_that_a_rule_uses_gets_a_warning(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        method = await with_method(node, JWTValidationPubKeys=[Signer().pem()])
        status, _, headers = await ask(node, "PUT", "/v1/acl/auth-method/ci", ROOT, json=method)
        assert (status, headers.get("X-Lictor-Warning")) == (200, None)
        method["Config"]["ClaimMappings"] = {}
        status, _, headers = await ask(node, "PUT", "/v1/acl/auth-method/ci", ROOT, json=method)
        (rule,) = await get(node, "/v1/acl/binding-rules")
        assert status == 200
        assert f"binding rule {rule['ID']}: 'value.team' is not in" in headers["X-Lictor-Warning"]
