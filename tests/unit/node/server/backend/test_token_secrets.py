"""Encryption of ACL token secrets."""

from node.security.ca.key_ring import KeyRing
from node.server.backend.token_secrets import TokenSecrets


def test_a_sealed_secret_opens_only_with_its_name_and_key() -> None:
    secrets = TokenSecrets(KeyRing(b"k" * 32))
    sealed = secrets.seal("a", "s")
    assert secrets.open({"a": sealed}) == {"a": "s"}
    assert secrets.open({"b": sealed, "c": b"", "d": b"\x02junk"}) == {}
    assert TokenSecrets(KeyRing(b"l" * 32)).open({"a": sealed}) == {}


def test_the_same_secret_is_sealed_to_the_same_bytes() -> None:
    """Else a write that is sent again would be taken for another one."""
    assert TokenSecrets(KeyRing(b"k" * 32)).seal("a", "s") == TokenSecrets(KeyRing(b"k" * 32)).seal("a", "s")
