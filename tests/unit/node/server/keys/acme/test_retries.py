"""Orders survive bad nonces, ``Retry-After`` and a slow CA, and renewals send ``replaces`` (RFC 9773)."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from node.server.keys.acme import directory, transport
from node.server.keys.acme.directory import Directory, certificate_id, new_account_key, signing_request
from node.server.keys.acme.schedule import OrderError, backoff_s, retry_after_s
from raftstate.entries.kinds.acme_certificate import HTTP_01, AcmeEntry
from tests.support.trust.scripted_ca import ScriptedCa, problem, scripted_ca

RFC_ID = "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"
"""The example in RFC 9773, section 4.1."""


@pytest.fixture
async def ca(tmp_path: Path) -> AsyncIterator[ScriptedCa]:
    async with scripted_ca(tmp_path) as running:
        yield running


@pytest.fixture(autouse=True)
def waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The client's waits, in seconds. They advance its clock and take no real time."""
    recorded: list[float] = []

    async def sleep(seconds: float) -> None:
        recorded.append(seconds)

    for module in (directory, transport):
        monkeypatch.setattr(module, "asyncio", SimpleNamespace(**{**vars(asyncio), "sleep": sleep}))
    monkeypatch.setattr(directory, "time", SimpleNamespace(monotonic=lambda: sum(recorded)))
    return recorded


async def issue(ca: ScriptedCa, replaces: str = "") -> str:
    form = AcmeEntry(
        hosts=("shop.example",),
        directory=f"{ca.url}/directory",
        directory_ca_cert=ca.identity.certificate,
        challenge=HTTP_01,
    )
    client = Directory(form, new_account_key(), "", "")
    return await client.finish(await client.order(signing_request(form)[1], replaces))


def processing(retry_after: str) -> web.Response:
    return web.json_response({"status": "processing"}, headers={"Retry-After": retry_after})


def rfc_certificate(ca: ScriptedCa) -> str:
    """Return a certificate with the serial number and issuer key ID that `RFC_ID` encodes."""
    model = x509.load_pem_x509_certificate(ca.chain.encode())
    key = ec.generate_private_key(ec.SECP256R1())
    issuer = x509.AuthorityKeyIdentifier(bytes.fromhex("69885B6B87464041E1B37B847BA0AE2CDE01C8D4"), None, None)
    builder = x509.CertificateBuilder(
        model.issuer,
        model.subject,
        key.public_key(),
        0x87654321,
        model.not_valid_before_utc,
        model.not_valid_after_utc,
    )
    return (
        builder.add_extension(issuer, critical=False).sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()
    )


@pytest.mark.parametrize("endpoint", ["newAccount", "newOrder", "order", "finalize", "certificate"])
async def test_bad_nonces_are_retried_at_once(ca: ScriptedCa, waits: list[float], endpoint: str) -> None:
    ca.script[endpoint] = [problem(400, "badNonce") for _ in range(3)]
    assert await issue(ca) == ca.chain
    assert (ca.script[endpoint], waits) == ([], [])


async def test_endless_bad_nonces_fail_the_order(ca: ScriptedCa) -> None:
    ca.script["newOrder"] = [problem(400, "badNonce") for _ in range(100)]
    with pytest.raises(OrderError, match="badNonce"):
        await issue(ca)
    assert len(ca.payloads["newOrder"]) == transport.NONCE_ATTEMPTS


@pytest.mark.parametrize(("status", "kind"), [(429, "rateLimited"), (503, "serverInternal")])
async def test_a_short_retry_after_keeps_the_order(
    ca: ScriptedCa, waits: list[float], status: int, kind: str
) -> None:
    ca.script["finalize"] = [problem(status, kind, retry_after="17")]
    assert await issue(ca) == ca.chain
    assert (waits, len(ca.payloads["newOrder"])) == ([17], 1)


async def test_a_long_retry_after_schedules_the_next_attempt(ca: ScriptedCa, waits: list[float]) -> None:
    ca.script["newOrder"] = [problem(429, "rateLimited", retry_after="86400")]
    with pytest.raises(OrderError) as caught:
        await issue(ca, rfc_certificate(ca))
    assert backoff_s(caught.value, 1, 0.0) == 86_400
    assert (waits, len(ca.payloads["newOrder"])) == ([], 1)


@pytest.mark.parametrize(
    ("header", "wait_s"),
    [
        ("120", 120),
        ("Thu, 01 Jan 2026 00:01:00 GMT", 60),
        ("Wed, 31 Dec 2025 00:00:00 GMT", 0),
        ("9" * 400, 30 * 86_400),
        ("-5", 0),
        ("soon", 0),
        ("", 0),
    ],
)
def test_retry_after_is_parsed(header: str, wait_s: float) -> None:
    assert retry_after_s(header, 1_767_225_600.0) == wait_s


async def test_a_slow_order_is_kept_through_an_outage(ca: ScriptedCa, waits: list[float]) -> None:
    outage = [web.Response(status=502) for _ in range(transport.ATTEMPTS + 1)]
    ca.after_finalize = [processing("1800"), *outage, processing("1800")]
    assert await issue(ca) == ca.chain
    assert waits.count(1800) == 2
    assert (len(ca.payloads["newOrder"]), len(ca.payloads["finalize"])) == (1, 1)


async def test_an_order_that_is_processing_for_a_day_fails(ca: ScriptedCa, waits: list[float]) -> None:
    ca.after_finalize = [processing("3600") for _ in range(30)]
    with pytest.raises(OrderError, match="timed out"):
        await issue(ca)
    assert sum(waits) == 86_400


async def test_a_finalization_whose_response_was_lost_succeeds(ca: ScriptedCa) -> None:
    ca.script["finalize"] = [web.Response(status=504), problem(403, "orderNotReady")]
    assert await issue(ca) == ca.chain


@pytest.mark.parametrize(("has_ari", "sent"), [(True, RFC_ID), (False, None)])
async def test_replaces_is_sent_if_the_ca_supports_ari(ca: ScriptedCa, has_ari: bool, sent: str | None) -> None:
    ca.has_ari, old = has_ari, rfc_certificate(ca)
    assert certificate_id(old) == RFC_ID
    await issue(ca, old)
    assert [one.get("replaces") for one in ca.payloads["newOrder"]] == [sent]


async def test_an_order_is_repeated_without_a_rejected_replaces(ca: ScriptedCa) -> None:
    ca.script["newOrder"] = [problem(409, "alreadyReplaced")]
    assert await issue(ca, rfc_certificate(ca)) == ca.chain
    assert [one.get("replaces") for one in ca.payloads["newOrder"]] == [RFC_ID, None]
