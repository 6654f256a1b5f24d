"""The HTTP client of one lookup. It bounds each request, and keeps credentials out of error messages."""

import asyncio
import json
import random
import urllib.parse
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, TypeForm
from xml.etree.ElementTree import Element, ParseError, fromstring

import msgspec
from yarl import URL

from node.config.auto_join.errors import AutoJoinError
from proxy.http_client.client import HttpClient
from proxy.http_client.errors import (
    RequestFailed,
    TimedOut,
    TooLarge,
)
from proxy.http_client.policy import Policy
from proxy.net.tls_client import context_without_cas, tls_client_context, trust_pem
from raftstate.model.values.address import without_password

TIMEOUT_S = 20.0
METADATA_TIMEOUT_S = 3.0
RESPONSE_BYTES_MAX = 16 * 1024 * 1024
FILE_BYTES_MAX = 1024 * 1024
PAGES_MAX = 500
RETRY_DELAYS_S = (0.25, 1.0)
"""The longest waits before the retries of a throttled or failed request."""
_RETRY_STATUSES = (429, 500, 502, 503, 504)


class BadStatus(AutoJoinError):
    """A response with a status other than 200."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class CloudClient:
    """Sends the requests of one lookup, and remembers the secrets that it used."""

    def __init__(self, http: HttpClient, environment: Mapping[str, str]) -> None:
        self._http = http
        self._tls = tls_client_context()
        self._secrets: set[str] = set()
        self.environment = environment

    def trust_only(self, path: str) -> None:
        """Verify servers with the CAs in a PEM file, instead of the system's. Raises AutoJoinError."""
        self._tls = context_without_cas()
        try:
            trust_pem(self._tls, read_file(path))
        except ValueError as error:
            raise AutoJoinError(f"{path} {error}") from None

    def secret(self, value: str) -> str:
        """Return a credential unchanged, and redact it from later errors, because some APIs echo the request."""
        if value:
            self._secrets |= {value, urllib.parse.quote_plus(value)}
        return value

    def redact(self, text: str) -> str:
        """Return a text without credentials or control characters."""
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, "***")
        return "".join(character if character.isprintable() else " " for character in without_password(text))

    async def metadata(self, url: str, headers: Mapping[str, str], method: str = "GET") -> bytes:
        """Send a request to a service on the instance itself, never through a proxy. Raises AutoJoinError."""
        policy = self._policy(METADATA_TIMEOUT_S, proxy_environment={})
        return await self._request(method, _parse_url(url), policy, headers, None)

    async def call(self, url: str | URL, headers: Mapping[str, str], body: bytes | None = None) -> bytes:
        """GET a URL, or POST a body to it, through ``HTTPS_PROXY`` if that is set. Raises AutoJoinError."""
        target = _parse_url(url)
        method = "GET" if body is None else "POST"
        policy = self._policy(TIMEOUT_S, proxy_environment=self.environment)
        return await self._request(method, target, policy, headers, body)

    async def post_form(self, url: str, form: Mapping[str, str]) -> bytes:
        """POST a form. Raises AutoJoinError."""
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        return await self.call(url, headers, urllib.parse.urlencode(form).encode())

    def bearer(self, response: bytes) -> dict[str, str]:
        """Return the header that presents the access token of an OAuth 2.0 token response (RFC 6749, 5.1)."""
        return {"Authorization": f"Bearer {self.secret(decode(response, _Token, 'the token response').access_token)}"}

    def _policy(self, timeout_s: float, proxy_environment: Mapping[str, str]) -> Policy:
        return Policy(
            tls=self._tls,
            timeout_s=timeout_s,
            proxy_environment=proxy_environment,
            response_bytes_max=RESPONSE_BYTES_MAX,
        )

    async def _request(
        self, method: str, url: URL, policy: Policy, headers: Mapping[str, str], body: bytes | None
    ) -> bytes:
        name = url.with_query(None).with_user(None)
        delays_s = iter(RETRY_DELAYS_S)
        while True:
            try:
                response = await self._http.request(method, url, policy, headers, body)
            except (TimedOut, TooLarge) as error:
                raise AutoJoinError(f"{name} {error}") from None
            except RequestFailed as error:
                raise AutoJoinError(f"cannot reach {name}: {error}") from None
            if response.status == 200:
                return response.body
            if response.status not in _RETRY_STATUSES or (delay_s := next(delays_s, None)) is None:
                detail = self.redact(_error_detail(response.body))[:400]
                message = f"{name} responded with status {response.status}"
                raise BadStatus(f"{message}: {detail}" if detail else message, response.status)
            await asyncio.sleep(delay_s * random.uniform(0.5, 1))


class _Token(msgspec.Struct):
    access_token: str


def decode[T](data: bytes, kind: TypeForm[T], what: str) -> T:
    """Decode JSON. Raises AutoJoinError, which does not quote the data."""
    try:
        return msgspec.json.decode(data, type=kind)
    except msgspec.ValidationError as error:
        raise AutoJoinError(f"{what} has an unexpected format: {error}") from None
    except ValueError, RecursionError:
        raise AutoJoinError(f"{what} is not valid JSON") from None


def decode_xml(data: bytes, what: str) -> Element:
    """Decode XML. Raises AutoJoinError."""
    try:
        text = data.decode()
        if "<!DOCTYPE" not in text:
            return fromstring(text)  # noqa: S314 - without a DTD, there are no entities to expand
    except ParseError, ValueError:
        pass
    raise AutoJoinError(f"{what} is not valid XML")


def read_file(path: str | Path) -> bytes:
    """Return the contents of a credentials file. Raises AutoJoinError."""
    try:
        with Path(path).open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        # A common mistake is to put the credentials themselves where their path belongs.
        name = "a credentials file (the setting must be a path)" if "{" in str(path) else path
        raise AutoJoinError(f"cannot read {name}: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise AutoJoinError(f"{path} is too large for a credentials file")
    return data


def pages() -> Iterator[int]:
    """Yield page numbers for a pagination loop. Raises AutoJoinError after `PAGES_MAX` pages."""
    yield from range(PAGES_MAX)
    raise AutoJoinError(f"the listing has more than {PAGES_MAX} pages: narrow the filter")


def _parse_url(url: str | URL) -> URL:
    try:
        parsed = URL(url)
    except ValueError:
        parsed = URL()
    if parsed.scheme not in ("http", "https") or not parsed.host:
        raise AutoJoinError(f"{str(url).partition('?')[0]} is not an http or https URL: check the endpoint settings")
    return parsed


def _error_detail(data: bytes) -> str:
    """Return the code and message of an error response, in the format of any of the providers or of OAuth 2.0."""
    fields: list[Any]
    try:
        if data.lstrip().startswith(b"<"):
            root = decode_xml(data, "the error")
            fields = [root.findtext(".//{*}Code"), root.findtext(".//{*}Message")]
        else:
            body = json.loads(data)
            error = body["error"] if isinstance(body.get("error"), dict) else body
            fields = [
                error.get(key) for key in ("__type", "code", "error", "message", "Message", "error_description")
            ]
    except AutoJoinError, ValueError, AttributeError, RecursionError:
        return ""
    return ": ".join(field for field in fields if field and isinstance(field, str))
