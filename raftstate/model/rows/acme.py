"""Gateway certificates issued through ACME (RFC 8555), with their challenges and accounts."""

import json

import msgspec

from raftstate.model.wire import Row, Wire


class AcmeChallenge(Wire, frozen=True):
    """An ACME challenge for a host, and the response that gateways serve (RFC 8555, section 8). Not secret."""

    host: str
    token: str
    """The last segment of the challenge's URL path."""
    key_authorization: str = msgspec.field(name="Answer")
    """The response: the token with the thumbprint of the account's key."""


class AcmeCertificate(Row, frozen=True):
    """The certificate of an ``acme-certificate`` entry, and the state of its order."""

    name: str
    """The name of the entry."""
    certificate: str = ""
    """The PEM chain that listeners serve; empty until one is issued."""
    sealed_key: bytes = b""
    """Its private key, encrypted under the cluster key."""
    order_parameters: str = msgspec.field(default="", name="Ordered")
    """The parameters of the certificate's order, as a JSON list that starts with the hosts.

    When they change, a new certificate is ordered.
    """
    expires_at: str = ""
    """RFC 3339, like all times here."""
    renew_at: str = ""
    """When to renew it."""
    challenges: tuple[AcmeChallenge, ...] = ()
    """The challenges of the pending order."""
    problem: str = ""
    """Why the last order failed or has not been placed; empty if there is no error."""
    failures: int = 0
    """The number of orders that have failed since the last successful one."""
    retry_at: str = ""
    """When to retry, unless the entry changes first."""
    tried_index: int = 0
    """The entry's ModifyIndex at the last attempt."""

    @property
    def hosts(self) -> tuple[str, ...]:
        """The hosts that the certificate was issued for."""
        return tuple(json.loads(self.order_parameters)[0]) if self.order_parameters else ()


def certificate_key_name(name: str) -> str:
    """Return the name under which the key of an ``acme-certificate`` is encrypted and decrypted."""
    return f"acme-certificate/{name}"


class AcmeAccount(Row, frozen=True):
    """An ACME account.

    The key is stored before the account is registered, so that a retry never creates a second account.
    """

    id: str
    """Identifies the directory and the external account binding."""
    sealed_key: bytes


def challenge_path(token: str) -> bytes:
    """Return the path at which a CA fetches the response to an HTTP-01 challenge (RFC 8555, section 8.3)."""
    return b"/.well-known/acme-challenge/" + token.encode()
