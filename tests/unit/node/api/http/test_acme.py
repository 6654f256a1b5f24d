"""What the API and CLI report about an ACME certificate, and what they keep secret."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.main import main
from node.observability.diagnosis.findings import CAUSES
from raftstate.entries.key_material import field_of
from raftstate.model.rows.acme import AcmeCertificate
from raftstate.state.commands import SetAcmeCertificate
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import serving
from tests.support.trust.key_pairs import Pair

READ_ALL = 'mesh = "read" operator = "read" service_prefix "" { policy = "read" }'
SHOWN = {"Certificates": [{"Kind": "acme-certificate", "Name": "shop"}]}
GATEWAY = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 443, "TLS": SHOWN}]}
ROUTE = {
    "Kind": "http-route",
    "Name": "shop",
    "Parents": [{"Name": "edge"}],
    "Rules": [{"Services": [{"Name": "shop"}]}],
}
ENTRY = {"Kind": "acme-certificate", "Name": "shop", "Hosts": ["shop.example"], "TermsAgreed": True}
FAILED = AcmeCertificate("shop", problem="shop.example has no address in DNS", retry_at="2026-01-01T01:00:00Z")
ISSUED = AcmeCertificate(
    "shop",
    Pair().certificate,
    order_parameters='[["shop.example"]]',
    expires_at="2099-03-01T00:00:00Z",
    renew_at="2099-02-01T00:00:00Z",
)


@pytest.mark.slow
async def test_the_reason_for_a_missing_certificate_is_reported_to_operators(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(tmp_path) as node:

        async def typed(*words: str) -> tuple[int, str]:
            code = await asyncio.to_thread(main, [*words, "-http-addr", node.url])
            return code, " ".join(capsys.readouterr().out.split())

        for entry in (ENTRY, GATEWAY, ROUTE):
            await node.put("/v1/config", entry)
        await node.put("/v1/agent/service/register", {"Name": "shop", "Port": 80, "Connect": {"SidecarService": {}}})
        code, text = await typed("why", "shop")
        assert (code, "is waiting for its certificate shop: it is being ordered" in text) == (
            CAUSES["certificate"],
            True,
        )
        (await node.backend.apply(SetAcmeCertificate(FAILED))).unwrap()
        found = await node.get("/v1/config/acme-certificate/shop")
        (condition,) = found["Status"]["Conditions"]
        assert (condition["Status"], condition["Reason"]) == ("False", "OrderFailed")
        assert "shop.example has no address in DNS" in condition["Message"]
        await node.put("/v1/config", found)  # people change what they have read
        assert "shop.example has no address in DNS" in (await typed("why", "shop"))[1]
        assert "the certificate shop: shop.example has no address in DNS" in (await typed("status"))[1]


async def test_an_external_account_key_is_preserved_and_never_returned(tmp_path: Path) -> None:
    account = {"KeyID": "kid-1", "HMACKey": "c2VjcmV0"}
    async with guarded(tmp_path) as node:
        reader = await token_with(node.backend, 'mesh = "read"')
        services = await token_with(node.backend, 'service_prefix "" { policy = "write" }')
        assert (await ask(node, "PUT", "/v1/config", services, json=ENTRY))[0] == 403
        without = {**ENTRY, "ExternalAccount": {"KeyID": "kid-1"}}
        status, text, _ = await ask(node, "PUT", "/v1/config", ROOT, json=without)
        assert (status, "HMACKey must not be empty" in text) == (400, True)
        for entry in ({**ENTRY, "ExternalAccount": account}, {**without, "Email": "me@shop.example"}):
            assert (await ask(node, "PUT", "/v1/config", ROOT, json=entry))[0] == 200
            _, text, _ = await ask(node, "GET", "/v1/config/acme-certificate/shop", reader)
            assert json.loads(text)["ExternalAccount"] == {"KeyID": "kid-1"}
            assert (await ask(node, "GET", "/v1/config/acme-certificate/shop", services))[0] == 403
            stored = node.backend.machine.store.config_entries.rows["acme-certificate", "shop"].entry
            assert stored["ExternalAccount"]["HMACKey"].startswith("sealed:")


async def test_a_tsig_secret_is_sealed_kept_and_never_returned(tmp_path: Path) -> None:
    update = {"Server": "ns1.example", "KeyName": "acme"}
    async with guarded(tmp_path) as node:
        for given in ({**update, "Secret": "c2VjcmV0"}, update):
            entry = {**ENTRY, "Hosts": ["*.shop.example"], "DNS": {"RFC2136": given}}
            assert (await ask(node, "PUT", "/v1/config", ROOT, json=entry))[0] == 200
            _, text, _ = await ask(node, "GET", "/v1/config/acme-certificate/shop", ROOT)
            assert json.loads(text)["DNS"] == {"RFC2136": update}
            stored = node.backend.machine.store.config_entries.rows["acme-certificate", "shop"].entry
            assert stored["DNS"]["RFC2136"]["Secret"].startswith("sealed:")


async def test_status_reports_an_omitted_host(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    partial = replace(ISSUED, problem="dead.example: no response", failures=1, retry_at="2099-01-01T00:00:00Z")
    async with serving(tmp_path) as node:
        for entry in ({**ENTRY, "Hosts": ["shop.example", "dead.example"]}, GATEWAY, ROUTE):
            await node.put("/v1/config", entry)
        (await node.backend.apply(SetAcmeCertificate(partial))).unwrap()
        await asyncio.to_thread(main, ["status", "-http-addr", node.url])
    assert "it does not cover dead.example: dead.example: no response" in " ".join(capsys.readouterr().out.split())


def _with_tsig(secret: str) -> dict[str, object]:
    return {**ENTRY, "DNS": {"RFC2136": {"Server": "ns1.example", "KeyName": "acme", "Secret": secret}}}


def _with_account(secret: str) -> dict[str, object]:
    return {**ENTRY, "ExternalAccount": {"KeyID": "kid-1", "HMACKey": secret}}


@pytest.mark.parametrize(
    ("entry_with", "path"), [(_with_tsig, "DNS.RFC2136.Secret"), (_with_account, "ExternalAccount.HMACKey")]
)
async def test_apply_replaces_a_changed_secret(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], entry_with: Callable[[str], object], path: str
) -> None:
    file, old, new = tmp_path / "mesh.json", "c2VjcmV0", "cm90YXRlZA=="
    async with guarded(tmp_path) as node:

        async def apply(secret: str, *flags: str, token: str = ROOT) -> tuple[int, str]:
            file.write_text(json.dumps(entry_with(secret)))
            words = ["apply", "-f", str(file), *flags, "-http-addr", node.url, "-token", token]
            code = await asyncio.to_thread(main, words)
            text = "".join(capsys.readouterr())
            assert (old in text, new in text) == (False, False)
            return code, text

        def stored() -> str | None:
            return field_of(node.backend.machine.store.config_entries.rows["acme-certificate", "shop"].entry, path)

        await apply(old)
        first = stored()
        for unchanged in (old, ""):
            assert await apply(unchanged) == (0, "Nothing to do: the cluster matches the files.\n")
        code, text = await apply(new, "-dry-run", "-detailed-exitcode")
        assert (code, f"{path}: (changed)" in text, stored()) == (2, True, first)
        # A token that may only read must not be able to test guesses.
        code, text = await apply(new, "-dry-run", token=await token_with(node.backend, READ_ALL))
        assert (code, "secrets were not compared" in text, "(changed)" in text) == (0, True, False)
        assert (await apply(new, "-json"))[0] == 0
        assert stored() != first
        assert (await apply(new))[1].startswith("Nothing to do")


@pytest.mark.parametrize("routed", [False, True])
@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({}, "resolve to the gateways"),
        (_with_tsig("c2VjcmV0"), "TSIG key"),
        ({"Challenge": "dns-01"}, "acme_dns_hook"),
    ],
)
async def test_why_and_status_report_a_failed_renewal_with_advice_for_its_challenge(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], settings: dict[str, object], advice: str, routed: bool
) -> None:
    failed = replace(ISSUED, problem="validation failed", failures=1, retry_at="2099-01-01T00:00:00Z")
    async with serving(tmp_path) as node:
        for entry in ({**ENTRY, **settings}, GATEWAY, *([ROUTE] if routed else [])):
            await node.put("/v1/config", entry)
        (await node.backend.apply(SetAcmeCertificate(failed))).unwrap()
        for words in (["why", "shop"], ["status"]):
            await asyncio.to_thread(main, [*words, "-http-addr", node.url])
            text = " ".join(capsys.readouterr().out.split())
            assert ("the certificate shop: validation failed" in text, advice in text) == (True, True), text


async def test_why_shows_the_status_of_a_healthy_certificate(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(tmp_path) as node:
        for entry in (ENTRY, GATEWAY):
            await node.put("/v1/config", entry)
        (await node.backend.apply(SetAcmeCertificate(ISSUED))).unwrap()
        assert await asyncio.to_thread(main, ["why", "shop", "-http-addr", node.url]) == 0
    assert "the certificate shop: it expires on 2099-03-01" in capsys.readouterr().out


async def test_apply_rejects_another_key_for_an_unchanged_inline_certificate(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, pair = tmp_path / "mesh.json", Pair()
    entry = {"Kind": "inline-certificate", "Name": "shop", "Certificate": pair.certificate}
    async with guarded(tmp_path) as node:

        async def apply(key: str) -> str:
            file.write_text(json.dumps({**entry, "PrivateKey": key}))
            await asyncio.to_thread(main, ["apply", "-f", str(file), "-http-addr", node.url, "-token", ROOT])
            return "".join(capsys.readouterr())

        await apply(pair.key)
        assert "PrivateKey is not the key of Certificate" in await apply(Pair().key)
        for unchanged in (pair.key, ""):
            assert (await apply(unchanged)).startswith("Nothing to do")
