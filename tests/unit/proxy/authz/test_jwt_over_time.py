"""A verified token, an unknown key and a changed provider as time passes."""

from typing import Any

import pytest

from proxy.authz import JwtVerifier, key_refresh
from proxy.authz import jwt as verification
from proxy.authz.jwt import JwtRejected
from proxy.authz.key_refresh import NEGATIVE_TTL_S, KeyRefreshes
from tests.support.timing.virtual_time import STARTED_AT, VirtualClock
from tests.support.trust.jwt import ASKED, ISSUER, SIGNER, provider, request
from tests.support.trust.provider import Signer

NEW_SIGNER = Signer()
FOREVER = {"iss": ISSUER, "nbf": 0, "exp": 4e9}


class Proxy:
    def __init__(self, **fields: Any) -> None:
        self.clock = VirtualClock()
        self.verifier = JwtVerifier(self.clock.time)
        self.verifier.set_providers([provider(**fields)])

    def rejection(self, token: str, *, in_flight: bool = False) -> JwtRejected | None:
        sent = request(token)
        sent.in_flight = in_flight
        try:
            self.verifier.verify(sent, ASKED)
        except JwtRejected as error:
            return error
        return None


def test_a_cached_token_is_valid_exactly_within_its_times_and_the_skew() -> None:
    proxy = Proxy(clock_skew_s=10)
    token = SIGNER.token(iss=ISSUER, nbf=STARTED_AT + 100, exp=STARTED_AT + 200)
    for at_s, text in ((89, "before 1970-01-01 00:18:20"), (90, ""), (209, ""), (210, "until 1970-01-01 00:20:00")):
        proxy.clock.now = STARTED_AT + at_s
        rejection = proxy.rejection(token)
        assert text in str(rejection) if text else rejection is None
    assert proxy.rejection(token, in_flight=True) is None


def test_the_cache_keeps_the_newest_tokens() -> None:
    proxy = Proxy(cache_size=2)
    tokens = {name: SIGNER.token(sub=name, **FOREVER) for name in "abc"}
    claims: dict[str, object] = {}
    verified = ""
    for name in "abacbac":
        sent = request(tokens[name])
        proxy.verifier.verify(sent, ASKED)
        verified += name if sent.claims is not claims.get(name) else ""
        claims[name] = sent.claims
    assert verified == "abca"


def test_a_cached_token_ends_with_its_key_and_the_change_is_blamed_for_a_while() -> None:
    proxy = Proxy()
    token = SIGNER.token(**FOREVER)
    assert proxy.rejection(token) is None
    for signer in (NEW_SIGNER, Signer()):
        proxy.verifier.set_providers([provider(signer)])
        assert proxy.rejection(token).reply().entry == ("jwt-provider", "okta")
    assert proxy.rejection(token, in_flight=True).changed_provider == ""
    assert proxy.rejection("").changed_provider == proxy.rejection("forged").changed_provider == ""
    proxy.clock.sleep(verification.REGRESSION_S)
    assert proxy.rejection(token).changed_provider == ""
    proxy.verifier.set_providers([])
    assert proxy.rejection(token).status == 503


def test_an_unknown_key_is_requested_once_and_awaited_again_only_after_a_while() -> None:
    proxy = Proxy(refreshes=1)
    requests = []
    proxy.verifier.on_unknown_key = lambda: requests.append(proxy.clock.now)
    token = NEW_SIGNER.token(**FOREVER)
    assert proxy.rejection(token, in_flight=True).wait is None
    assert proxy.verifier.providers_to_refresh() == ()
    proxy.rejection(token).wait.unsubscribe(completed=False)
    wait = proxy.rejection(token).wait
    assert (len(requests), proxy.verifier.providers_to_refresh(), wait.is_done) == (1, ("okta",), False)
    proxy.verifier.set_providers([provider(refreshes=2)])
    assert wait.is_done
    wait.unsubscribe(completed=True)
    proxy.clock.sleep(NEGATIVE_TTL_S - 1)
    assert proxy.rejection(token).wait is None
    proxy.clock.sleep(1)
    assert (proxy.rejection(token).wait is not None, len(requests)) == (True, 2)


def test_waiting_requests_and_absent_keys_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_refresh, "WAITING_MAX", 1)
    monkeypatch.setattr(key_refresh, "NEGATIVE_CACHE_MAX", 2)
    refreshes = KeyRefreshes(VirtualClock().time)
    refreshes.set_providers([provider(refreshes=1)])
    wait = refreshes.wait_for([("okta", "a")])
    wait.subscribe(lambda: None)
    assert refreshes.wait_for([("okta", "b")]) is None
    wait.unsubscribe(completed=True)
    for key in "bac":
        refreshes.record_wait_ended(("okta", key))
    assert [key for key in "abc" if refreshes.wait_for([("okta", key)])] == ["b"]


def test_a_key_that_was_never_missed_is_awaited_from_the_clocks_start() -> None:
    refreshes = KeyRefreshes(lambda: 0.0)
    refreshes.set_providers([provider(refreshes=1)])
    assert refreshes.wait_for([("okta", "a")]) is not None
