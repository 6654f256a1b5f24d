"""How permissions read pseudo-headers and unusual paths, and what the app or the client learns of a JWT."""

from itertools import product
from typing import Any

import pytest

from proxy.authz import Request
from proxy.authz.claims import claims_error
from proxy.authz.jwks import (
    TOKEN_BYTES_MAX,
    BadKeySet,
    BadSignature,
    claims_of,
    key_id_of,
    read_key_set,
    verified_claims,
)
from proxy.authz.permission import with_normalized_escapes
from proxy.matching import path_interpretations as paths
from proxy.matching.patterns import value_test
from proxy.message.headers import headers_of
from raftstate.model.proxy.normalization import KEEP_UNCHANGED, RequestNormalization
from raftstate.model.rows.intention import HeaderMatch
from raftstate.model.rows.jwt import JwtForwarding, ProviderRef, VerifyClaim
from tests.support.trust.jwt import ASKED, ISSUER, SIGNER, provider, refusal, request, tokens
from tests.support.trust.provider import Signer


def test_pseudo_headers_have_a_value_for_each_reading() -> None:
    sent = Request.of(
        "POST", "/a;x/../b;y/%3a?q", {"Host": "api", "X-HTTP-Method": "put", "X-Forwarded-Proto": "https"}
    )
    expected = {
        b":authority": [b"api"],
        b":method": [b"POST", b"PUT"],
        b":path": [b"/b;y/%3A?q", b"/b/%3A?q"],
        b":scheme": [b"https"],
        b":other": [],
    }
    assert {name: sent.values(name) for name in expected} == expected
    assert Request("GET", "/").values(b":scheme") == [b"http"]


def test_only_the_headers_of_an_upgrade_ignore_case_by_themselves() -> None:
    for name, kind in product(("Upgrade", "X-Role"), ("exact", "regex")):
        assert value_test(HeaderMatch(name, **{kind: "websocket"}))(b"WebSocket") == (name == "Upgrade")


def test_only_the_percent_escapes_of_a_regex_become_upper_case() -> None:
    assert with_normalized_escapes(r"/a%3a\d[%ab]") == r"/a%3A\d[%ab]"


def read(target: str, **settings: Any) -> Request:
    sent = Request("GET", target)
    sent.normalization = RequestNormalization(**settings)
    return sent


def test_each_form_of_a_path_can_be_read_first() -> None:
    assert (read("*").path, read("/a/./b?q").forward_target, read("/a;x").bare_path) == ("*", "/a/b?q", "/a")
    assert read("/a%2fb", escaped_slashes=KEEP_UNCHANGED).other_paths == ("/a%2Fb", "/a/b")
    assert read("/\x80").ambiguity
    for settings in ({"disabled": True}, {"escaped_slashes": KEEP_UNCHANGED}):
        assert read("/%61%2fb", **settings).path == "/a%2Fb"
        assert read("/%61%2fb", **settings).encoded_paths() == ["/%61%2fb"] * 2


def test_an_ambiguous_path_is_rejected_with_its_own_reason() -> None:
    for target, words in {
        "a": "begin with",
        "/..": "above the root",
        "/..%3Bx%3By": "parameter",
        "/a%2Fb": "KEEP_UNCHANGED",
        "/%zz": "KEEP_UNCHANGED",
        "/\xff": "KEEP_UNCHANGED",
        "/%2e%2e%2Fa": "plain form",
    }.items():
        assert words in read(target).rejection
        assert "Insecure" not in read(target).rejection
    assert "KEEP_UNCHANGED" not in read("/%zz", escaped_slashes=KEEP_UNCHANGED).rejection
    assert "above the root" in read("/..%2Fa", escaped_slashes=KEEP_UNCHANGED).ambiguity


@pytest.mark.parametrize(("limit", "needed"), [("INTERPRETATIONS_MAX", 2), ("INTERPRETATIONS_BYTES_MAX", 24)])
def test_a_path_with_too_many_readings_is_ambiguous(limit: str, needed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for allowed in (needed, needed - 1):
        monkeypatch.setattr(paths, limit, allowed)
        assert bool(read("/aaaaa%2Fbbbbb", escaped_slashes=KEEP_UNCHANGED).ambiguity) == (allowed < needed)


def test_the_readings_of_lenient_apps_are_included() -> None:
    assert paths.decoded_path_interpretations("/a/b/c/..") == {"/a/b/c/..", "/a/b/", "/a/b", "/a/b/c/"}
    for path in ("/%c1%a1%c0%afb", "/%u0061/b", "/a%09/b", "/a%ff/b"):
        assert "/a/b" in paths.decoded_path_interpretations(path)
    for prefix, rest, escapes in (
        ("/p/", "a/..", False),
        ("/p/", "a/../..", True),
        ("/p", "/a/..", False),
        ("/p", "/..", True),
        ("/p/", "..;x", True),
        ("/p/", "%2e%2e", True),
    ):
        assert paths.escapes_prefix(prefix, rest) is escapes, (prefix, rest)


def test_a_forwarded_payload_is_padded_on_request() -> None:
    verifier = tokens(provider(forwarding=JwtForwarding("X-Claims", pad_forward_payload_header=True)))
    for subject in ("a" * size for size in range(1, 10)):
        token = SIGNER.token(iss=ISSUER, sub=subject)
        payload = verifier.verify(request(token), ASKED).headers(headers_of([])).first(b"x-claims")
        assert (payload.rstrip(b"=").decode(), len(payload) % 4) == (token.split(".")[1], 0)


def test_a_rejection_quotes_only_the_start_of_what_the_client_sent() -> None:
    long = "#" * 300
    verifier = tokens(provider(audiences=("api",)))
    stranger = Signer(key=SIGNER.key)
    stranger.id = long
    for token, quoted in (
        (SIGNER.token(iss=long), 200),
        (SIGNER.token(iss=ISSUER, aud=[long] * 9), 5 * 200),
        (stranger.token(iss=ISSUER), 80),
    ):
        assert refusal(verifier, request(token))[1].count("#") == quoted
    assert len(key_id_of(stranger.token().encode())) == 200
    assert claims_error(ProviderRef("okta", (VerifyClaim(("role",), "ops"),)), {"role": long}).count("#") == 200


def test_a_time_beyond_the_calendar_is_reported_as_its_first_or_last_second() -> None:
    for claims, text in (({"exp": -1e30}, "1970-01-01 00:00:00"), ({"nbf": 1e30}, "9999-12-31 23:59:59")):
        assert text in refusal(tokens(), request(SIGNER.token(iss=ISSUER, **claims)))[1]


def test_malformed_tokens_and_key_sets_are_rejected() -> None:
    for size, error in ((TOKEN_BYTES_MAX, "not a valid JWT"), (TOKEN_BYTES_MAX + 1, "longer than")):
        with pytest.raises(BadSignature, match=error):
            claims_of(b"x" * size)
    with pytest.raises(BadSignature):
        verified_claims(b"x", [])
    with pytest.raises(BadKeySet):
        read_key_set("[]")
