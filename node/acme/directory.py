"""ACME client, built on PyPI's ``acme``. The library blocks, so each call runs in a thread."""

from __future__ import annotations

import asyncio
import datetime
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import josepy
import requests
from acme import challenges, client, errors, messages
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from node.acme.schedule import OrderError
from node.version import LICTOR_VERSION
from proxy.net.memory_file import memory_file
from raftstate.chain.kinds.acme_certificate import TLS_ALPN_01, AcmeEntry
from raftstate.model import pem
from raftstate.model.acme import AcmeChallenge

T = TypeVar("T")
REQUEST_TIMEOUT_S = 30
VALIDATION_TIMEOUT = datetime.timedelta(seconds=90)
"""How long the CA may take to validate the hosts. It gets the same time again to issue the certificate."""
_NO_ACCOUNT = "accountDoesNotExist"


@dataclass(frozen=True)
class OpenChallenge:
    """One challenge of an order, with the library's representation of it."""

    challenge: AcmeChallenge
    body: messages.ChallengeBody


@dataclass(frozen=True)
class Order:
    """A pending order. Hosts that the CA validated recently have no challenge."""

    resource: messages.OrderResource
    challenges: tuple[OpenChallenge, ...]


def new_account_key() -> str:
    """Generate an account key, in PEM."""
    return _pem(ec.generate_private_key(ec.SECP256R1()))


def new_key(kind: str) -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey:
    """Generate a key of a type in `raftstate.chain.kinds.acme_certificate.KEY_TYPES` (default: the first)."""
    if kind.startswith("rsa"):
        return rsa.generate_private_key(65537, int(kind.removeprefix("rsa")))
    return ec.generate_private_key(ec.SECP384R1() if kind == "ec384" else ec.SECP256R1())


def _pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def signing_request(form: AcmeEntry) -> tuple[str, bytes]:
    """Return a new private key and its CSR, both in PEM."""
    key = new_key(form.key_type)
    names = x509.SubjectAlternativeName([x509.DNSName(name) for name in form.names])
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).add_extension(names, critical=False)
    return _pem(key), request.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


class _TlsAlpnResponse(challenges.KeyAuthorizationChallengeResponse):
    typ = TLS_ALPN_01


@challenges.Challenge.register
class _TlsAlpn(challenges.KeyAuthorizationChallenge):
    """The TLS-ALPN-01 challenge (RFC 8737), which the library does not implement."""

    typ, response_cls = TLS_ALPN_01, _TlsAlpnResponse

    def validation(self, account_key: josepy.jwk.JWK, **_: Any) -> str:
        return self.key_authorization(account_key)


class Directory:
    """An ACME directory, accessed with one account."""

    def __init__(self, form: AcmeEntry, account_key: str, external_key: str, proxy: str) -> None:
        """``external_key`` is the external account binding key and ``proxy`` an HTTP proxy URL. Both may be empty."""
        self._form, self._external_key = form, external_key
        self._key = josepy.jwk.JWK.load(account_key.encode())
        self._net = client.ClientNetwork(
            self._key, alg=josepy.jwa.ES256, user_agent=f"lictor/{LICTOR_VERSION}", timeout=REQUEST_TIMEOUT_S
        )
        self._net.session.trust_env = False  # only the cluster's configuration applies
        if proxy:
            self._net.session.proxies = {"http": proxy, "https": proxy}
        self._net.session.hooks["response"].append(self._note_retry_after)
        self._retry_after_s = 0.0
        self._client: client.ClientV2 | None = None

    def _note_retry_after(self, response: requests.Response, *_: Any, **__: Any) -> None:
        """Record the ``Retry-After`` header, which the library's exceptions omit."""
        if response.status_code >= 400 and "Retry-After" in response.headers:
            until = client.ClientV2.retry_after(response, 0)
            self._retry_after_s = max(0.0, (until - _now()).total_seconds())

    async def order(self, request: bytes) -> Order:
        """Place an order for a CSR, creating the account if necessary.

        The entry's ``challenge`` must be set. Raises OrderError, like all methods of this class.
        """
        return await self._run(lambda acme: self._order(acme, request))

    async def finish(self, order: Order) -> str:
        """Ask the CA to validate the hosts, and return the issued chain in PEM."""
        return await self._run(lambda acme: self._finish(acme, order))

    async def renewal_s(self, chain: str) -> float | None:
        """Return the CA's suggested renewal time (RFC 9773) in seconds since the epoch, or None if it has none.

        Before a mass revocation, the CA suggests renewing immediately.
        """
        at, _ = await self._run(lambda acme: acme.renewal_time(chain.encode()))
        return at.timestamp() if at is not None else None

    # -- in a thread -----------------------------------------------------------------------------------------------

    def _use_account(self, acme: client.ClientV2) -> None:
        """Look up the account by its key, or create it."""
        form = self._form
        try:
            acme.query_registration(messages.RegistrationResource(body=messages.Registration(), uri=""))
            return
        except messages.Error as error:
            if error.code != _NO_ACCOUNT:
                raise
        external = None
        if form.external_account is not None:
            external = messages.ExternalAccountBinding.from_data(
                self._key.public_key(), form.external_account.key_id, self._external_key, acme.directory
            )
        acme.new_account(
            messages.NewRegistration.from_data(
                email=form.email or None, terms_of_service_agreed=True, external_account_binding=external
            )
        )

    def _order(self, acme: client.ClientV2, request: bytes) -> Order:
        self._use_account(acme)
        resource = acme.new_order(request)
        return Order(resource, tuple(self._challenges(resource)))

    def _challenges(self, resource: messages.OrderResource) -> Iterator[OpenChallenge]:
        for authorization in resource.authorizations:
            if authorization.body.status == messages.STATUS_VALID:
                continue
            host = authorization.body.identifier.value
            offered = {one.chall.to_partial_json()["type"]: one for one in authorization.body.challenges}
            body = offered.get(self._form.challenge)
            if body is None:
                raise OrderError(f"{host} can only be validated by {', '.join(offered)}", refused=True)
            answer = body.chall.key_authorization(self._key)
            yield OpenChallenge(AcmeChallenge(host, body.chall.encode("token"), answer), body)

    def _finish(self, acme: client.ClientV2, order: Order) -> str:
        until = _now() + VALIDATION_TIMEOUT
        for one in order.challenges:
            acme.answer_challenge(one.body, one.body.chall.response(self._key))
        resource = acme.poll_authorizations(order.resource, until)
        chain = str(acme.finalize_order(resource, until + VALIDATION_TIMEOUT).fullchain_pem)
        x509.load_pem_x509_certificates(chain.encode())  # raises ValueError
        return chain

    def _connected(self) -> client.ClientV2:
        if self._client is None:
            self._client = client.ClientV2(client.ClientV2.get_directory(self._form.url, self._net), self._net)
        return self._client

    @contextmanager
    def _trusting(self) -> Iterator[None]:
        """Trust the entry's custom CA certificate for the directory, if it has one."""
        if not self._form.directory_ca_cert:
            yield
            return
        with memory_file(pem.certificates(self._form.directory_ca_cert).encode()) as path:
            cast(Any, self._net).verify_ssl = path
            yield

    async def _run(self, call: Callable[[client.ClientV2], T]) -> T:
        def blocking() -> T:
            with self._trusting():
                return call(self._connected())

        self._retry_after_s = 0.0
        try:
            return await in_thread(blocking)
        except errors.ValidationError as error:
            why = "; ".join(_failed(error)) or "the CA could not validate the hosts"
            raise OrderError(why, refused=True, retry_after_s=self._retry_after_s) from None
        except errors.IssuanceError as error:
            raise self._rejection(error.error) from None
        except messages.Error as error:
            raise self._rejection(error) from None
        except errors.TimeoutError:
            raise OrderError(f"timed out waiting for {self._form.url} to complete the order", refused=True) from None
        except OrderError:
            raise
        except Exception as error:  # noqa: BLE001 - the library may raise anything on a malformed response
            raise OrderError(f"cannot reach {self._form.url}: {_plain(error)}", refused=False) from None

    def _rejection(self, error: messages.Error) -> OrderError:
        parts = [part for part in (error, *(error.subproblems or ())) if part.detail]
        text = "; ".join(_of_host(part) for part in parts) or str(error.code or error.typ)
        return OrderError(text, refused=True, retry_after_s=self._retry_after_s)


def _now() -> datetime.datetime:
    """Return the local time without a zone, as the library expects it."""
    return datetime.datetime.now()  # noqa: DTZ005


def _of_host(error: messages.Error) -> str:
    return f"{error.identifier.value}: {error.detail}" if error.identifier is not None else str(error.detail)


def _failed(error: errors.ValidationError) -> Iterator[str]:
    """Yield why each host was not validated."""
    for authorization in error.failed_authzrs:
        for one in authorization.body.challenges:
            if one.error is not None:
                yield f"{authorization.body.identifier.value}: {one.error.detail or one.error.code}"


def _plain(error: Exception) -> str:
    """Return the message of a ``requests`` error without object reprs and connection pool names."""
    return re.sub(r"<[^>]*>[,:]?\s*|HTTPS?ConnectionPool\([^)]*\): ", "", str(error))[:500] or type(error).__name__


async def in_thread(call: Callable[[], T]) -> T:
    """Run a blocking call in a daemon thread, so that it cannot delay process exit."""
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()

    def run() -> None:
        try:
            done.set_result(call())
        except Exception as error:  # noqa: BLE001 - the caller gets it
            done.set_exception(error)

    threading.Thread(target=run, name="acme", daemon=True).start()
    return await asyncio.wrap_future(done)
