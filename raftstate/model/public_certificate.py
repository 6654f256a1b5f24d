"""Certificates that an authority issues by ACME (RFC 8555) for gateways, and its challenges."""

from __future__ import annotations

from raftstate.model.wire import Row, Wire


class AcmeChallenge(Wire, frozen=True):
    """A challenge to a host, with the answer that gateways give (RFC 8555, section 8). It has no secret."""

    host: str
    token: str
    """Stands in the path that is asked for."""
    answer: str
    """The key authorization: the token with the thumbprint of the account's key."""


class PublicCertificate(Row, frozen=True):
    """The certificate of an ``acme-certificate`` entry, and the state of its order."""

    name: str
    """The entry's."""
    certificate: str = ""
    """The chain that listeners show, PEM; empty: none was issued yet."""
    sealed_key: bytes = b""
    """Its private key, encrypted under the cluster key."""
    ordered: str = ""
    """For what it was issued: another text asks for another certificate."""
    expires_at: str = ""
    """As all times here, RFC 3339."""
    renew_at: str = ""
    """When the next one is ordered."""
    challenges: tuple[AcmeChallenge, ...] = ()
    """Those of the order that is open."""
    problem: str = ""
    """Why the last order failed, or is not made yet; empty: nothing is wrong."""
    failures: int = 0
    """Orders that have failed since the last certificate."""
    retry_at: str = ""
    """When it is tried again, unless the entry changes."""
    tried_index: int = 0
    """The entry's ModifyIndex when it was tried last."""


def issued_name(name: str) -> str:
    """Return under which name the key of an ``acme-certificate`` is sealed and opened."""
    return f"acme-certificate/{name}"


class AcmeAccount(Row, frozen=True):
    """An account at an ACME directory. Its key is stored before the directory hears of it, so there is never a second
    one."""

    id: str
    """What the account was made for: directory, e-mail and external account."""
    sealed_key: bytes


def challenge_path(token: str) -> bytes:
    """Return the path at which a CA fetches the response to an HTTP-01 challenge (RFC 8555, section 8.3)."""
    return b"/.well-known/acme-challenge/" + token.encode()
