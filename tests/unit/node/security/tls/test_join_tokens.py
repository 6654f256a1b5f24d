"""Join tokens: mutual authentication of a host and a server, and what each rejects."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from node.errors import PkiError
from node.security.tls.join_tokens import PREFIX, JoinToken, create_token, derive_token, parse_token

KEY, OTHER_KEY = b"k" * 32, b"o" * 32
TOKEN = create_token(KEY, "client", 2_000_000_000)
tokens = st.builds(
    create_token,
    st.binary(min_size=32, max_size=32),
    st.sampled_from(["client", "server"]),
    st.integers(1, 2**32 - 1),
)


@given(tokens)
def test_a_token_survives_being_copied(token: JoinToken) -> None:
    text = token.text()
    assert len(text) < 60
    assert parse_token(f"  {text}\n") == token


@given(st.text(max_size=80))
def test_any_other_text_is_refused_cleanly(text: str) -> None:
    for candidate in (text, PREFIX + text):
        with pytest.raises(PkiError):
            parse_token(candidate)


def test_a_server_derives_the_same_secret_from_the_public_part() -> None:
    assert derive_token(KEY, TOKEN.public_part, now=0) == TOKEN
    assert derive_token(OTHER_KEY, TOKEN.public_part, now=0).secret != TOKEN.secret
    with pytest.raises(PkiError, match="has expired"):
        derive_token(KEY, TOKEN.public_part, now=2_000_000_000)


def test_a_token_derived_from_the_shared_secret_is_verified_with_only_that_secret() -> None:
    shared = create_token(OTHER_KEY, "server", 2_000_000_000, shared=True)
    assert parse_token(shared.text()) == shared
    assert derive_token(KEY, shared.public_part, 0, OTHER_KEY) == shared
    assert derive_token(KEY, shared.public_part, 0, KEY).secret != shared.secret
    assert derive_token(KEY, TOKEN.public_part, 0, OTHER_KEY) == TOKEN
    with pytest.raises(PkiError, match="has no `encrypt` key"):
        derive_token(KEY, shared.public_part, 0)


def test_a_proof_is_valid_for_one_certificate_request_and_side() -> None:
    proof = TOKEN.host_proof(b"certificate", "web", "csr")
    assert TOKEN.verify_host_proof(b"certificate", "web", "csr", proof)
    assert not TOKEN.verify_host_proof(b"another", "web", "csr", proof)
    assert not TOKEN.verify_host_proof(b"certificate", "db", "csr", proof)
    assert not TOKEN.verify_host_proof(b"certificate", "web", "other", proof)
    assert not replace(TOKEN, secret=b"x" * 16).verify_host_proof(b"certificate", "web", "csr", proof)
    assert proof != TOKEN.server_proof(b"certificate", b"web\0csr")
