"""``lictor login``, ``logout`` and the commands that prepare them, against an API and a provider on loopback."""

import asyncio
import json
import stat
import threading
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from cli.commands.acl import login
from cli.errors import UsageError, UserFacingError
from cli.main import run
from node.host.ipv6 import HAS_IPV6
from tests.support.api.acl import ROOT, ask, guarded
from tests.support.api.http_api import Node
from tests.support.trust.provider import CLIENT, SECRET, Provider, Signer, provider


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for product in ("LICTOR", "CONSUL"):
        for name in ("ADDR", "TOKEN", "TOKEN_FILE"):
            monkeypatch.delenv(f"{product}_HTTP_{name}", raising=False)


async def lictor(node: Node, *words: str, token: str = ROOT) -> int:
    given = ["-http-addr", node.url.removeprefix("http://"), *(["-token", token] if token else [])]
    return await asyncio.to_thread(run, [*words, *given])


async def test_token_login_writes_the_file_that_logout_needs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    signer, sink, bearer = Signer(), tmp_path / "new" / "token", tmp_path / "ci.jwt"
    config = {"JWTValidationPubKeys": [signer.pem()], "ClaimMappings": {"team": "team"}}
    (tmp_path / "ci.json").write_text(json.dumps(config))
    bearer.write_text(signer.token(team="web") + "\n")
    async with guarded(tmp_path) as node:
        method = ("-name", "ci", "-type", "jwt", "-max-token-ttl", "1h", "-config", f"@{tmp_path}/ci.json")
        await lictor(node, "acl", "auth-method", "create", *method)
        await lictor(node, "acl", "auth-method", "update", "-name", "ci", "-description", "builds")
        rule = ("-method", "ci", "-bind-name", "${value.team}", "-selector", 'value.team == "web"')
        await lictor(node, "acl", "binding-rule", "create", *rule, "-json")
        id = json.loads(capsys.readouterr().out.partition("\n{")[2].join(["{", ""]))["ID"]
        await lictor(node, "acl", "binding-rule", "update", "-id", id[:8], "-description", "d")
        for listed in ("auth-method", "binding-rule"):
            await lictor(node, "acl", listed, "list")
        shown = capsys.readouterr().out
        assert "builds" in shown
        assert "${value.team}" in shown
        words = ("-method", "ci", "-token-sink-file", str(sink))
        await lictor(node, "login", *words, "-bearer-token-file", str(bearer), "-meta", "job=7", token="")
        secret = sink.read_text()
        assert stat.S_IMODE(sink.stat().st_mode) == 0o600
        assert [path.name for path in sink.parent.iterdir()] == ["token"]
        status, text, _ = await ask(node, "GET", "/v1/acl/token/self", secret)
        assert status == 200
        assert json.loads(text)["ServiceIdentities"] == [{"ServiceName": "web"}]
        assert secret not in capsys.readouterr().out
        await lictor(node, "logout", token=secret)
        assert (await ask(node, "GET", "/v1/acl/token/self", secret))[0] == 403
        with pytest.raises(UsageError, match="-bearer-token-file"):
            await lictor(node, "login", *words)
        await lictor(node, "acl", "binding-rule", "delete", "-id", id)
        await lictor(node, "acl", "auth-method", "delete", "-name", "ci")
        with pytest.raises(UserFacingError, match="no auth method 'ci'"):
            await lictor(node, "acl", "auth-method", "read", "-name", "ci")


def opens(idp: Provider, *, refused: bool = False) -> Any:
    """Return what stands for a browser: it logs in at the provider, and is sent back."""

    def visit(address: str) -> bool:
        query = dict(URL(address).query)
        back = URL(query["redirect_uri"])
        stray = back.with_query(state="another's", code="x")
        given = {"error": "access_denied"} if refused else {"code": idp.browse(query)}

        def come_back() -> None:
            for url in (stray, back.with_query(state=query["state"], **given)):
                try:
                    urllib.request.urlopen(str(url), timeout=10).close()
                except urllib.error.HTTPError as error:
                    error.close()

        threading.Thread(target=come_back).start()
        return True

    return visit


@pytest.mark.parametrize(
    "host", ["127.0.0.1", pytest.param("[::1]", marks=pytest.mark.skipif(not HAS_IPV6, reason="needs IPv6"))]
)
async def test_browser_login(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    unused_tcp_port: int,
    capsys: pytest.CaptureFixture[str],
    host: str,
) -> None:
    listen = f"{host}:{unused_tcp_port}"
    async with provider() as idp, guarded(tmp_path) as node:
        config = {
            "OIDCDiscoveryURL": idp.url, "OIDCClientID": CLIENT, "OIDCClientSecret": SECRET,
            "AllowedRedirectURIs": [f"http://{listen}/oidc/callback"], "ListClaimMappings": {"groups": "groups"},
        }  # fmt: skip
        method = ("-name", "sso", "-type", "oidc", "-config", json.dumps(config))
        await lictor(node, "acl", "auth-method", "create", *method)
        rule = ("-method", "sso", "-bind-type", "policy", "-bind-name", "global-management")
        await lictor(node, "acl", "binding-rule", "create", *rule, "-selector", '"admins" in list.groups')
        idp.claims = {"groups": ["admins"]}
        sink = tmp_path / "token"
        words = ("login", "-method", "sso", "-type", "oidc", "-oidc-callback-listen-addr", listen)
        monkeypatch.setattr(login.webbrowser, "open", opens(idp))
        await lictor(node, *words, "-token-sink-file", str(sink), token="")
        assert (await ask(node, "GET", "/v1/acl/policies", sink.read_text()))[0] == 200
        assert f"{idp.url}/authorize?" in capsys.readouterr().out
        monkeypatch.setattr(login.webbrowser, "open", opens(idp, refused=True))
        with pytest.raises(UserFacingError, match="the provider rejected the login: access_denied"):
            await lictor(node, *words, "-token-sink-file", str(sink), token="")
