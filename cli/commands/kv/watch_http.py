"""HTTP watch handlers (Consul's ``handler_type = "http"``)."""

import asyncio
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from yarl import URL

from cli.commands.kv.handler_input import encode_state
from cli.errors import CliError, UsageError
from proxy.http_client.client import HttpClient
from proxy.http_client.errors import (
    InvalidRequest,
    RequestFailed,
)
from proxy.http_client.policy import Policy
from proxy.net.tls_client import context_without_cas
from raftstate.model.values.durations import input_duration_s

TIMEOUT_S = 10.0
_FIELDS = ("path", "method", "timeout", "header", "tls_skip_verify")


@dataclass(frozen=True)
class HttpHandler:
    """A watch handler that sends the state as JSON in an HTTP request."""

    url: str
    method: str = "POST"
    timeout_s: float = TIMEOUT_S
    headers: tuple[tuple[str, str], ...] = ()
    verify: bool = True
    """Whether to verify the certificate of an HTTPS server."""

    def run(self, index: int, state: Any) -> None:
        """Send the request. Raises UserFacingError unless the response is 2xx."""
        label = f"{self.method} {self.url.partition('?')[0]}"  # the query string may contain secrets
        try:
            status = asyncio.run(self._send(index, encode_state(state)))
        except InvalidRequest:
            raise CliError(
                f"{label}: its method, path or header contains a character that is not valid in HTTP"
            ) from None
        except RequestFailed as error:
            raise CliError(f"{label} failed: {error}") from None
        if not 200 <= status < 300:
            raise CliError(f"{label} returned status {status}")

    async def _send(self, index: int, body: bytes) -> int:
        """Return the response's status. Raises RequestFailed."""
        tls = None if self.verify else _context_without_verification()
        policy = Policy(tls=tls, timeout_s=self.timeout_s, repeats_writes=False)
        url = URL(self.url, encoded=self.url.isascii() and " " not in self.url)  # a signed URL must stay as it is
        async with (
            HttpClient({"Content-Type": "application/json", "X-Consul-Index": str(index)}) as http,
            http.stream(self.method, url, policy, self.headers, body) as response,
        ):
            return response.status


def _context_without_verification() -> ssl.SSLContext:
    context = context_without_cas()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def parse_http_handler(config: Any) -> HttpHandler:
    """Return the handler that ``http_handler_config`` describes. Raises :class:`UsageError`."""
    if isinstance(config, list) and len(config) == 1:
        config = config[0]  # an HCL block parses as a list
    if not isinstance(config, Mapping):
        raise UsageError("handler_type http needs http_handler_config, a table")
    fields = {key.lower(): value for key, value in config.items()}
    if unknown := [key for key in fields if key not in _FIELDS]:
        raise UsageError(f"http_handler_config: unknown key {unknown[0]}")
    url = str(fields.get("path") or "")
    headers = fields.get("header") or {}
    try:
        target = urlsplit(url)
        is_valid = target.scheme in ("http", "https") and bool(target.hostname) and "@" not in target.netloc
        is_valid = is_valid and target.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise UsageError(
            "http_handler_config: path must be a URL such as http://127.0.0.1:8080/changed, without credentials"
        )
    if not isinstance(headers, Mapping) or not all(isinstance(values, list) for values in headers.values()):
        raise UsageError("http_handler_config: header must have a list of values for each name")
    try:
        timeout = fields.get("timeout") or TIMEOUT_S
        timeout_s = input_duration_s(timeout if isinstance(timeout, int | float) else str(timeout))
    except ValueError as error:
        raise UsageError(f"http_handler_config: timeout: {error}") from None
    return HttpHandler(
        url,
        str(fields.get("method") or "POST"),
        timeout_s,
        tuple((name, str(value)) for name, values in headers.items() for value in values),
        verify=fields.get("tls_skip_verify") is not True,
    )
