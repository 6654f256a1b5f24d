"""A request whose JWT is signed by an unknown key waits for one refresh of the keys."""

import asyncio
import time

import pytest

from proxy.authz import JwtVerifier, key_refresh
from proxy.authz.jwt import JwtRejected
from proxy.filters import key_wait
from proxy.http.pipeline import Pause
from proxy.message.local_reply import LocalReply
from tests.support.trust.jwt import ASKED, ISSUER, SIGNER, provider, request, tokens
from tests.support.trust.provider import Signer

NEW = Signer()


def check(verifier: JwtVerifier, signer: Signer = NEW) -> LocalReply | Pause | None:
    try:
        verifier.verify(request(signer.token(iss=ISSUER)), ASKED)
    except JwtRejected as error:
        if error.wait is None:
            return error.reply()
        return key_wait.pause_for_keys(error.wait, lambda: check(verifier, signer))
    return None


async def waiting(verifier: JwtVerifier) -> asyncio.Future[LocalReply | None]:
    pause = check(verifier)
    assert isinstance(pause, Pause)
    outcome = asyncio.ensure_future(pause.outcome)
    await asyncio.sleep(0)
    return outcome


@pytest.mark.parametrize("before", [{}, {"key_set": ""}])
async def test_the_request_passes_once_the_key_arrives(before: dict[str, str]) -> None:
    verifier = tokens(provider(refreshes=1, **before))
    outcome = await waiting(verifier)
    assert verifier.providers_to_refresh() == ("okta",)
    verifier.set_providers([provider(refreshes=1, **before), provider(name="other", refreshes=2)])
    await asyncio.sleep(0)
    assert not outcome.done()
    verifier.set_providers([provider(SIGNER, NEW, refreshes=2)])
    assert await outcome is None


async def test_a_key_that_the_refresh_did_not_find_is_rejected_without_waiting_for_a_while() -> None:
    now = [time.time()]
    verifier = JwtVerifier(lambda: now[0])
    verifier.set_providers([provider(refreshes=1)])
    outcome = await waiting(verifier)
    verifier.set_providers([provider(refreshes=2)])
    assert (await outcome).status == 401
    assert check(verifier).status == 401
    now[0] += key_refresh.NEGATIVE_TTL_S
    (await waiting(verifier)).cancel()


async def test_the_wait_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_wait, "WAIT_S", 0.01)
    assert (await (await waiting(tokens(provider(refreshes=1))))).status == 401


async def test_the_number_of_waiting_requests_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_refresh, "WAITING_MAX", 1)
    verifier = tokens(provider(refreshes=1))
    first = await waiting(verifier)
    assert check(verifier).status == 401
    first.cancel()
    await asyncio.wait([first])
    (await waiting(verifier)).cancel()


def test_nothing_waits_for_keys_that_cannot_be_refreshed() -> None:
    assert check(tokens(provider())).status == 401
