"""ACME client: accounts, orders and renewal information (RFC 8555, RFC 9773)."""

import asyncio
import base64
import logging
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from node.host.x509 import extension_of
from node.security.login.fetch import tls_context_for
from node.server.keys.acme.schedule import OrderError, RenewalInfo, parse_timestamp, validation_error
from node.server.keys.acme.transport import Response, Transport, base64url, rejection, sign_jws
from proxy.http_client.environment import ProxyEnvironment
from raftstate.backoff import Backoff
from raftstate.entries.kinds.acme_certificate import AcmeEntry
from raftstate.model.rows.acme import AcmeChallenge

log = logging.getLogger("lictor.acme")

POLL_MIN_S = 0.25
POLL_MAX_S = 30.0
RETRY_AFTER_MAX_S = 3600.0
VALIDATION_TIMEOUT_S = 3600.0
ISSUANCE_TIMEOUT_S = 86_400.0


@dataclass(frozen=True)
class PendingChallenge:
    """One challenge of an order."""

    challenge: AcmeChallenge
    url: str
    authorization_url: str


@dataclass(frozen=True)
class Order:
    """A pending order. Hosts that the CA validated recently have no challenge."""

    url: str
    request: bytes
    challenges: tuple[PendingChallenge, ...]


def new_account_key() -> str:
    """Generate an account key, in PEM."""
    return _pem(ec.generate_private_key(ec.SECP256R1()))


def new_key(kind: str) -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey:
    """Generate a key of a type in `raftstate.entries.kinds.acme_certificate.KEY_TYPES` (default: the first)."""
    if kind.startswith("rsa"):
        return rsa.generate_private_key(65537, int(kind.removeprefix("rsa")))
    return ec.generate_private_key(ec.SECP384R1() if kind == "ec384" else ec.SECP256R1())


def _pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def signing_request(spec: AcmeEntry) -> tuple[str, bytes]:
    """Return a new private key and its CSR, both in PEM."""
    key = new_key(spec.key_type)
    names = x509.SubjectAlternativeName([x509.DNSName(name) for name in spec.names])
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).add_extension(names, critical=False)
    return _pem(key), request.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


def certificate_id(chain: str) -> str:
    """Return a certificate's identifier (RFC 9773, section 4.1); empty if it does not name its issuer's key."""
    leaf = x509.load_pem_x509_certificates(chain.encode())[0]
    named = extension_of(leaf, x509.AuthorityKeyIdentifier)
    issuer = named.key_identifier if named else None
    serial = leaf.serial_number.to_bytes(leaf.serial_number.bit_length() // 8 + 1, signed=True)
    return f"{base64url(issuer)}.{base64url(serial)}" if issuer else ""


class Directory:
    """An ACME directory, accessed with one account. All methods raise OrderError."""

    def __init__(
        self,
        spec: AcmeEntry,
        account_key: str,
        external_key: str,
        proxy: str,
        proxy_environment: ProxyEnvironment = dict,
    ) -> None:
        """``external_key`` is the external account binding key and ``proxy`` an HTTP proxy URL. Both may be empty."""
        self._spec = spec
        self._account_key = account_key
        self._external_key = external_key
        self._proxy = proxy
        self._proxy_environment = proxy_environment
        self._urls: dict[str, Any] = {}
        self._transport: Transport

    async def order(self, request: bytes, replaces: str = "") -> Order:
        """Place an order for a CSR, creating the account if necessary. The entry's ``challenge`` must be set.

        ``replaces``: the previous certificate's chain. Naming it exempts the order from rate limits.
        """
        with self._translate_malformed_responses():
            await self._connect()
            if not self._transport.account_url:
                await self._register_account()
            response = await self._new_order(certificate_id(replaces) if replaces else "")
            challenges = [await self._challenge(url) for url in response.document["authorizations"]]
            return Order(response.headers["Location"], request, tuple(filter(None, challenges)))

    async def finish(self, order: Order) -> str:
        """Ask the CA to validate the hosts, and return the issued chain in PEM."""
        with self._translate_malformed_responses():
            await self._validate(order.challenges)
            state = await self._poll(order.url, "pending", VALIDATION_TIMEOUT_S)
            if state["status"] == "ready":
                csr = base64url(x509.load_pem_x509_csr(order.request).public_bytes(Encoding.DER))
                try:
                    await self._transport.post(state["finalize"], {"csr": csr})
                except OrderError as error:
                    if error.kind != "orderNotReady":  # orderNotReady means that an earlier attempt reached the CA
                        raise
            state = await self._poll(order.url, "processing", ISSUANCE_TIMEOUT_S)
            if state["status"] != "valid":
                raise rejection(state.get("error") or {"detail": f"the order is {state['status']}"})
            chain = (await self._transport.post(state["certificate"])).body
            x509.load_pem_x509_certificates(chain)  # raises ValueError
            return chain.decode()

    async def renewal_info(self, chain: str) -> RenewalInfo | None:
        """Return the CA's suggestion for a certificate (RFC 9773), or None if it has none.

        Before a mass revocation, the CA suggests renewing immediately.
        """
        with self._translate_malformed_responses():
            await self._connect()
            if "renewalInfo" not in self._urls or not (id := certificate_id(chain)):
                return None
            response = await self._transport.get(f"{self._urls['renewalInfo'].rstrip('/')}/{id}")
            window = response.document["suggestedWindow"]
            renew_s = random.Random(id).uniform(parse_timestamp(window["start"]), parse_timestamp(window["end"]))
            return RenewalInfo(renew_s, response.retry_after_s)

    async def _connect(self) -> None:
        if not self._urls:
            tls = await asyncio.to_thread(tls_context_for, self._spec.directory_ca_cert, "DirectoryCACert")
            self._transport = Transport(self._account_key, tls, self._proxy, self._proxy_environment)
            self._urls = (await self._transport.get(self._spec.url)).document
            self._transport.nonce_url = self._urls.get("newNonce", "")

    async def _register_account(self) -> None:
        """Create the account or, if its key is known to the CA, find it and update its contact."""
        transport = self._transport
        url = self._urls["newAccount"]
        contact = [f"mailto:{self._spec.email}"] if self._spec.email else []
        payload: dict[str, Any] = {"termsOfServiceAgreed": True, **({"contact": contact} if contact else {})}
        if (external := self._spec.external_account) is not None:
            key = base64.urlsafe_b64decode(self._external_key, padded=False)
            header = {"kid": external.key_id, "url": url}
            payload["externalAccountBinding"] = sign_jws(transport.jwk, key, "HS256", header)
        try:
            response = await transport.post(url, payload)
        except OrderError as error:
            if external is None or not error.rejected:
                raise
            try:  # the binding may already have been used to create this account
                response = await transport.post(url, {"onlyReturnExisting": True})
            except OrderError:
                raise error from None
        transport.account_url = response.headers["Location"]
        if contact and response.status == 200 and response.document.get("contact") != contact:
            try:
                await transport.post(transport.account_url, {"contact": contact})
            except OrderError as error:
                log.warning("acme: cannot update the account's contact at %s: %s", self._spec.url, error)

    async def _new_order(self, replaces: str) -> Response:
        payload = {"identifiers": [{"type": "dns", "value": name} for name in self._spec.names]}
        if replaces and "renewalInfo" in self._urls:
            try:
                return await self._transport.post(self._urls["newOrder"], {**payload, "replaces": replaces})
            except OrderError as error:
                # The old certificate may have been replaced already, or belong to another account or CA.
                if error.kind == "rateLimited" or error.retry_after_s:
                    raise
        return await self._transport.post(self._urls["newOrder"], payload)

    async def _challenge(self, url: str) -> PendingChallenge | None:
        authorization = (await self._transport.post(url)).document
        if authorization["status"] == "valid":
            return None
        host = ("*." if authorization.get("wildcard") else "") + authorization["identifier"]["value"]
        challenges_by_type = {challenge["type"]: challenge for challenge in authorization["challenges"]}
        if (selected_challenge := challenges_by_type.get(self._spec.challenge)) is None:
            raise validation_error({host: f"can only be validated by {', '.join(challenges_by_type)}"})
        token = selected_challenge["token"]
        return PendingChallenge(
            AcmeChallenge(host, token, f"{token}.{self._transport.thumbprint}"), selected_challenge["url"], url
        )

    async def _validate(self, challenges: tuple[PendingChallenge, ...]) -> None:
        for challenge in challenges:
            try:
                await self._transport.post(challenge.url, {})
            except OrderError as error:
                if error.kind != "malformed":  # malformed means that it is already in progress or complete
                    raise
        errors_by_host = {}
        for challenge in challenges:
            state = await self._poll(challenge.authorization_url, "pending", VALIDATION_TIMEOUT_S)
            if state["status"] != "valid":
                errors = [
                    str(rejection(challenge["error"])) for challenge in state["challenges"] if challenge.get("error")
                ]
                errors_by_host[challenge.challenge.host] = (
                    errors[0] if errors else f"its authorization is {state['status']}"
                )
        if errors_by_host:
            raise validation_error(errors_by_host)

    async def _poll(self, url: str, status: str, timeout_s: float) -> dict[str, Any]:
        """Poll a resource until its status changes, and return it. An outage of the CA does not end the wait."""
        deadline = time.monotonic() + timeout_s
        backoff = Backoff(POLL_MIN_S, POLL_MAX_S, factor=1.5, jitter=0.0)
        while time.monotonic() < deadline:
            try:
                response = await self._transport.post(url)
                if response.document["status"] != status:
                    return response.document
                requested_s = response.retry_after_s
            except OrderError as error:
                if error.rejected and error.kind != "rateLimited":
                    raise
                log.warning("acme: still waiting for an order: %s", error)
                requested_s = error.retry_after_s
            await asyncio.sleep(min(max(backoff.next_s(), requested_s), RETRY_AFTER_MAX_S))
        raise OrderError(f"timed out waiting for {self._spec.url} to complete the order", rejected=True)

    @contextmanager
    def _translate_malformed_responses(self) -> Iterator[None]:
        try:
            yield
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            text = f"{self._spec.url} sent a response that is not valid ACME: {error!r:.200}"
            raise OrderError(text, rejected=False) from None
