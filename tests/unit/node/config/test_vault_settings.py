"""Consul's Vault provider configuration: its spellings, its errors, its secrets, and what is sent for it."""

import ssl
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from node.config.vault_settings import VaultSettings, from_api, parse_vault
from node.errors import BadRequest, Refused
from node.server.mesh_ca.vault_client import vault_session
from raftstate.model.values.input_warnings import WarningsTo
from tests.support.gateways.ingress import certificate_for

BASE = {"Address": "https://vault.example.com:8200", "RootPKIPath": "pki"}


def settings(**more: Any) -> VaultSettings:
    return parse_vault(BASE | more)


def test_all_spellings_mean_the_same_and_unused_keys_are_named() -> None:
    warnings: list[str] = []
    method = [{"type": "kubernetes", "mount_path": "k8s/", "params": [{"role": "mesh"}]}]
    snake = {"address": f"{BASE['Address']}/", "root_pki_path": "/pki/", "auth_method": method, "token": ""}
    with WarningsTo(warnings.append):
        parsed = parse_vault(snake | {"intermediate_pki_path": "a", "Adress": "b", "tls_skip_verify": "false"})
    assert parsed == settings(AuthMethod={"Type": "kubernetes", "MountPath": "k8s/", "Params": {"role": "mesh"}})
    assert parsed.auth_method is not None
    assert parsed.auth_method.login_path == "auth/k8s/login"
    assert parsed.credential_files == {"/var/run/secrets/kubernetes.io/serviceaccount/token"}
    assert [text.split()[0] for text in warnings] == ["Config.intermediate_pki_path", "Config.Adress"]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"Address": ""}, "Address"),
        ({"Address": "https://user:s3cret@vault"}, "must be a URL"),
        ({"RootPKIPath": "pki/../sys"}, "RootPKIPath"),
        ({"Token": ["s3cret", "s3cret"]}, "Token"),
        ({"TokenFile": "/run/secrets/a"}, "exactly one"),
        ({"Token": ""}, "exactly one"),
        ({"IntermediateCertTTL": "1m"}, "at least 1h"),
        ({"CertFile": "a"}, "together"),
        ({"Token": "", "AuthMethod": {"Type": "aws", "Params": {"role": "r"}}}, "Vault Agent"),
        ({"Token": "", "AuthMethod": {"Type": "userpass", "Params": {"password": "s3cret"}}}, "username"),
    ],
)
def test_invalid_settings_are_rejected_without_their_secrets(change: dict[str, Any], message: str) -> None:
    with pytest.raises(BadRequest, match=message) as raised:
        settings(**{"Token": "s3cret"} | change)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    "credentials", [{"Token": "s3cret"}, {"AuthMethod": {"Type": "approle", "Params": {"secret_id": "s3cret"}}}]
)
def test_a_stored_secret_is_hidden_and_goes_only_to_the_same_server(credentials: dict[str, Any]) -> None:
    stored = settings(**credentials)
    assert "s3cret" not in f"{stored.public()} {stored!r}"
    assert from_api(parse_vault(stored.public()), stored, None) == stored
    for change in ({"Address": "https://other.example.com"}, {"TLSSkipVerify": True}, {"CAFile": "other.pem"}):
        with pytest.raises(BadRequest, match="none is stored"):
            from_api(parse_vault(stored.public() | change), stored, None)


def test_the_api_names_only_credential_files_that_are_meant_for_it() -> None:
    configured = settings(TokenFile="/srv/token")
    assert from_api(configured, None, configured) == configured
    assert from_api(settings(TokenFile="/run/secrets/token"), None, None)
    for new in (
        settings(TokenFile="/run/secrets/../../srv/key"),
        settings(AuthMethod={"Type": "jwt", "Params": {"path": "/srv/key"}}),
        settings(TokenFile="/srv/token", Address="https://other.example.com"),
    ):
        with pytest.raises(BadRequest, match="credential files"):
            from_api(new, configured, configured)


async def test_tls_options_and_namespaces_are_applied(tmp_path: Path) -> None:
    seen: list[tuple[str, str, str]] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        if request.path.startswith("/standby"):
            return web.Response(status=307, headers={"Location": str(request.url.with_scheme("http"))})
        seen.append((request.path, request.headers["X-Vault-Namespace"], request.headers.get("X-Vault-Token", "")))
        return web.json_response({"auth": {"client_token": "t"}, "data": {"certificate": "pem"}})

    pair, file, key = certificate_for("vault.internal"), tmp_path / "cas" / "ca.pem", tmp_path / "key.pem"
    file.parent.mkdir()
    file.write_text(pair.certificate)
    key.write_text(pair.private_key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file, key)
    context.load_verify_locations(file)
    context.verify_mode = ssl.CERT_REQUIRED
    server = RawTestServer(respond)
    await server.start_server(ssl=context)
    base = {"Address": f"https://127.0.0.1:{server.port}", "Namespace": "team", "RootPKINamespace": "corp"}
    client = {"AuthMethod": {"Type": "cert"}, "CertFile": str(file), "KeyFile": str(key)}
    trusted = {"CAFile": str(file), "TLSServerName": "vault.internal"}

    async def sign(more: dict[str, Any]) -> None:
        async with vault_session(settings(**base | client | more)) as vault:
            await vault.sign("csr")

    try:
        await sign(trusted)
        assert seen == [
            ("/v1/auth/cert/login", "team", ""),
            ("/v1/pki/root/sign-intermediate", "corp", "t"),
            ("/v1/auth/token/revoke-self", "team", "t"),
        ]
        await sign({"CAPath": str(file.parent), "TLSServerName": "vault.internal"})
        await sign({"TLSSkipVerify": True})
        with pytest.raises(Refused, match="without TLS"):
            await sign(trusted | {"Address": f"{base['Address']}/standby"})
        for wrong in ({"TLSServerName": ""}, {"CAFile": ""}, {"CAFile": "missing"}, {"CertFile": "", "KeyFile": ""}):
            with pytest.raises(Refused):
                await sign(trusted | wrong)
    finally:
        await server.close()
