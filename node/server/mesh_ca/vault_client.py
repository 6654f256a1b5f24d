"""The leader's requests to Vault. Files are read for each request, so that replacing them needs no restart."""

import asyncio
import hashlib
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from yarl import URL

from node.config.vault_settings import VaultSettings
from node.errors import Refused
from node.security.login.fetch import BadStatus, checked_url, fetch_json
from proxy.http_client.environment import ProxyEnvironment
from proxy.net.tls_client import context_without_cas, tls_client_context
from raftstate.model.values.durations import parse_duration_s

TIMEOUT_S = 8.0
"""Of each request. A login, a signature and a logout must fit in an operator RPC."""
FILE_BYTES_MAX = 64 * 1024


class _Certificate(msgspec.Struct):
    certificate: str
    issuing_ca: str = ""
    ca_chain: list[str] | None = None


class _Auth(msgspec.Struct):
    client_token: str = ""
    lease_duration: int = 0


class _Response[D](msgspec.Struct):
    data: D | None = None
    auth: _Auth | None = None


class Token(msgspec.Struct):
    """What Vault reports about a token. Numbers are seconds."""

    creation_time: int = 0
    creation_ttl: int = 0
    explicit_max_ttl: int = 0
    ttl: int = 0
    expire_time: datetime | None = None

    def final_expiry(self, lease_s: int) -> float:
        """Return when it ends despite renewals, or 0. ``lease_s``: what the renewal just granted; 0 if rejected.

        Vault does not show the maximum TTL of a mount or a role, which only a shortened lease reveals.
        """
        if self.expire_time is not None and lease_s < self.creation_ttl:
            return self.expire_time.timestamp()
        return self.creation_time + self.explicit_max_ttl if self.explicit_max_ttl else 0.0


class Lease(NamedTuple):
    """A token after a renewal. All is 0 if it does not expire, or if Vault does not disclose that."""

    left_s: float = 0.0
    issued: float = 0.0
    final_expiry: float = 0.0


class VaultError(Refused):
    """Vault has rejected a request."""

    def __init__(self, url: str, error: BadStatus) -> None:
        details = ""
        with suppress(KeyError, TypeError, ValueError, RecursionError):
            details = " ".join(" ".join(msgspec.json.decode(error.body)["errors"]).split())[:300]
        super().__init__(
            f"{url} responded with {error.status}: {details}" if details else str(error), http_status=502
        )
        self.status = error.status


class VaultSession:
    """Requests with one token. All methods raise Refused."""

    def __init__(
        self, settings: VaultSettings, tls: ssl.SSLContext, token: str, proxy_environment: ProxyEnvironment
    ) -> None:
        self._proxy_environment = proxy_environment
        self._settings = settings
        self._tls = tls
        self.token = token

    async def request[D](
        self, path: str, body: Mapping[str, Any] | None, result: type[_Response[D]], namespace: str = ""
    ) -> _Response[D]:
        """POST a body, or GET without one."""
        settings = self._settings
        headers = {"X-Vault-Request": "true", "X-Vault-Token": self.token}
        headers["X-Vault-Namespace"] = namespace or settings.namespace
        url = checked_url(f"{settings.address}/v1/{path}", "Address")
        send = partial(
            fetch_json,
            tls=self._tls,
            json=body,
            headers={name: value for name, value in headers.items() if value},
            timeout_s=TIMEOUT_S,
            server_name=settings.tls_server_name,
            proxy_environment=self._proxy_environment,
        )
        try:
            return msgspec.convert(await _following_redirect(send, url), result)
        except BadStatus as error:
            raise VaultError(str(url), error) from None
        except msgspec.ValidationError as error:
            raise Refused(f"{url} did not respond as Vault does: {error}", http_status=502) from None

    async def sign(self, csr: str) -> str:
        """Return the certificate for a CSR and its issuers, in PEM."""
        settings = self._settings
        ttl = f"{parse_duration_s(settings.ttl):.0f}s"
        body = {"csr": csr, "ttl": ttl, "use_csr_values": True, "exclude_cn_from_sans": True}
        mount = settings.root_pki_path
        try:
            path = f"{mount}/root/sign-intermediate"
            data = (await self.request(path, body, _Response[_Certificate], settings.root_pki_namespace)).data
        except VaultError as error:
            if error.status not in (404, 500):  # Vault's responses without the mount, and without its CA
                raise
            enable = f"`vault secrets enable -path={mount} -max-lease-ttl=87600h pki`, then " * (error.status == 404)
            raise Refused(
                f"{str(error).rstrip('.')}. RootPKIPath must name a PKI secrets engine with a CA, which Lictor does "
                f"not create. If there is none, run {enable}`vault write {mount}/root/generate/internal "
                "common_name=NAME ttl=87600h`, or import your CA",
                http_status=502,
            ) from None
        if data is None:
            raise Refused(f"{settings.address} returned no certificate", http_status=502)
        return "\n".join((data.certificate, data.issuing_ca, *(data.ca_chain or ())))

    async def check_access(self) -> None:
        """Check that the token may sign, without having anything issued: Vault authorizes before it validates."""
        try:
            await self.sign("")
        except VaultError as error:
            if error.status != 400:
                raise

    async def renew_token(self) -> Lease:
        """Extend a configured token as far as Vault allows."""
        if self._settings.auth_method is not None and self._settings.auth_method.type != "token":
            return Lease()
        lease_s = 0
        with suppress(VaultError):
            auth = (await self.request("auth/token/renew-self", {}, _Response[Any])).auth
            lease_s = auth.lease_duration if auth else 0
        with suppress(VaultError):
            token = (await self.request("auth/token/lookup-self", None, _Response[Token])).data
            if token is not None and token.expire_time is not None:
                end = token.final_expiry(lease_s)
                return Lease(max(token.ttl, 1), token.creation_time if end else 0.0, end)
        return Lease(lease_s)


async def _following_redirect(send: Callable[[URL], Awaitable[dict[str, Any]]], url: URL) -> dict[str, Any]:
    """Send a request, and follow one redirect, with which a standby names the active server."""
    try:
        return await send(url)
    except BadStatus as error:
        if not error.location:
            raise
        location = f"{url.origin()}{error.location}" if error.location.startswith("/") else error.location
    target = checked_url(location, "Vault's redirect")
    if url.scheme == "https" and target.scheme != "https":
        raise Refused(f"{url} redirects to {target.origin()}, without TLS: correct Vault's api_addr", http_status=502)
    return await send(target)


@asynccontextmanager
async def vault_session(
    settings: VaultSettings, proxy_environment: ProxyEnvironment = dict
) -> AsyncIterator[VaultSession]:
    """Log in if there is an auth method, and revoke that token afterwards. Raises Refused."""
    method = settings.auth_method
    tls = await asyncio.to_thread(_tls_context, settings)
    if method is None or method.type == "token":
        token = str(method.params.get("token", "")) if method else settings.token
        if settings.token_file:
            token = await _read(settings.token_file)
        yield VaultSession(settings, tls, token, proxy_environment)
        return
    session = VaultSession(settings, tls, "", proxy_environment)
    body = method.literal_fields | {field: await _read(path) for field, path in method.files.items()}
    if (auth := (await session.request(method.login_path, body, _Response[Any])).auth) is None:
        raise Refused(f"the login at {settings.address} returned no token", http_status=502)
    session.token = auth.client_token
    try:
        yield session
    finally:
        with suppress(Refused):  # it expires anyway
            await session.request("auth/token/revoke-self", {}, _Response[Any])


async def credentials_digest(settings: VaultSettings) -> bytes:
    """Return a hash that changes when a credential file does."""
    digest = hashlib.sha256()
    for path in sorted(settings.credential_files):
        with suppress(Refused):  # the next request reports it
            digest.update((await _read(path)).encode())
    return digest.digest()


async def _read(path: str) -> str:
    def read() -> str:
        with Path(path).open("rb") as file:
            return file.read(FILE_BYTES_MAX).decode(errors="replace").strip()

    try:
        return await asyncio.to_thread(read)
    except (OSError, ValueError) as error:
        raise Refused(f"the leader cannot read {path}: {getattr(error, 'strerror', error)}") from None


def _tls_context(settings: VaultSettings) -> ssl.SSLContext:
    has_cas = settings.ca_file or settings.ca_path
    context = context_without_cas() if has_cas or settings.address.startswith("http:") else tls_client_context()
    name = "CAFile" if settings.ca_file else "CAPath"
    try:
        if has_cas:
            for file in [Path(settings.ca_file)] if settings.ca_file else Path(settings.ca_path).iterdir():
                if settings.ca_file or os.path.isfile(file):
                    context.load_verify_locations(file)
        if settings.cert_file:
            name = "CertFile and KeyFile"
            context.load_cert_chain(settings.cert_file, settings.key_file, password="")
    except (OSError, ValueError) as error:
        raise Refused(f"the leader cannot load Vault's {name}: {getattr(error, 'strerror', error)}") from None
    if settings.tls_skip_verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
