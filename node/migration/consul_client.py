"""An agent's connections to Consul's servers."""

import asyncio
import itertools
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from yarl import URL

from node.api.client.errors import CONNECTION_LIMIT_ADVICE, CONNECTION_LIMIT_RESPONSE
from node.errors import NoPath, PkiError, UnknownOutcome
from node.multicluster.consul_fallback import FORWARDED_HEADER
from node.multicluster.consul_fallback.client import CONNECT_TIMEOUT_S, RESPONSE_BYTES_MAX
from proxy.http_client.client import HttpClient, HttpResponse
from proxy.http_client.errors import NotSent, RequestFailed, TimedOut, TooLarge, UntrustedCertificate
from proxy.http_client.policy import Policy
from proxy.net.tls_client import context_without_cas, tls_client_context, trust_pem
from raftstate.model.rows.migration import ConsulServers

SETTLE_S = 0.1
"""The time in which all connections of a server that has stopped are seen to be closed."""


class ConsulClient:
    """Sends requests to one server until it fails, and then to the next."""

    def __init__(self, cert_file: str, key_file: str, on_limit: Callable[[str], None]) -> None:
        """``on_limit`` is called with the problem whenever a server rejects a connection because of its limit."""
        self._on_limit = on_limit
        self._in_flight: dict[str, set[int]] = {}
        """The numbers of the requests, by URL."""
        self._numbers = itertools.count()
        self._cert_file = cert_file
        self._key_file = key_file
        self._http = HttpClient({FORWARDED_HEADER: "1"}, connections_max=0)
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._failed_at: dict[str, float] = {}

    async def close(self) -> None:
        """Close all connections."""
        await self._http.close()

    async def request(
        self,
        servers: ConsulServers,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes,
        timeout_s: float,
    ) -> HttpResponse:
        """Send a request; a write reaches at most one server. Raises NoPath, UnknownOutcome, PkiError."""
        failure = ""
        limit = ""
        for url in sorted(servers.urls, key=lambda url: self._failed_at.get(url, 0.0)):
            policy = Policy(
                tls=await self._context(servers.ca_pem) if url.startswith("https:") else None,
                server_name=servers.server_name,
                connect_timeout_s=CONNECT_TIMEOUT_S,
                timeout_s=timeout_s,
                response_bytes_max=RESPONSE_BYTES_MAX,
                repeats_writes=False,
            )
            number = next(self._numbers)
            try:
                with self._counted(url, number):
                    address = URL(url + target, encoded=True)
                    response = await self._http.request(method, address, policy, headers, body or None)
            except RequestFailed as error:
                self._failed_at[url] = asyncio.get_running_loop().time()
                failure = f"{url}: {error}"
                if await self._is_closed_at_limit(url, number, error):
                    limit = self._report_limit(url)
                    failure += f"; {limit}"
                if method != "GET" and not isinstance(error, NotSent):
                    raise UnknownOutcome(f"the outcome of this write in Consul is unknown ({failure})") from None
            else:
                if response.status != 429 or CONNECTION_LIMIT_RESPONSE.encode() not in response.body:
                    return response
                self._failed_at[url] = asyncio.get_running_loop().time()  # Consul has not read the request
                limit = self._report_limit(url)
        self._contexts.clear()  # the client certificate may have been renewed
        cause = limit or failure
        raise NoPath(f"Consul owns this data until the migration is finished, and cannot be reached ({cause})")

    @contextmanager
    def _counted(self, url: str, number: int) -> Iterator[None]:
        numbers = self._in_flight.setdefault(url, set())
        numbers.add(number)
        try:
            yield
        finally:
            numbers.remove(number)

    async def _is_closed_at_limit(self, url: str, number: int, error: RequestFailed) -> bool:
        """Whether a server has closed a new connection while it keeps serving older ones, as it does at its limit."""
        is_refused = isinstance(getattr(error.__context__, "os_error", None), ConnectionRefusedError)
        if is_refused or isinstance(error, TimedOut | TooLarge | UntrustedCertificate) or not self._in_flight[url]:
            return False
        await asyncio.sleep(SETTLE_S)
        return min(self._in_flight[url], default=number) < number

    def _report_limit(self, url: str) -> str:
        problem = (
            f"{url} accepts no more connections from this host, which has {len(self._in_flight[url])} requests in "
            f"flight there: {CONNECTION_LIMIT_ADVICE}"
        )
        self._on_limit(problem)
        return problem

    async def _context(self, ca_pem: str) -> ssl.SSLContext:
        if ca_pem not in self._contexts:
            self._contexts[ca_pem] = await asyncio.to_thread(self._load_context, ca_pem)
        return self._contexts[ca_pem]

    def _load_context(self, ca_pem: str) -> ssl.SSLContext:
        context = context_without_cas() if ca_pem else tls_client_context()
        try:
            if ca_pem:
                trust_pem(context, ca_pem)
            if self._cert_file:
                context.load_cert_chain(self._cert_file, self._key_file or None, password="")
        except (OSError, ValueError) as error:
            raise PkiError(f"cannot load the certificates for connecting to Consul: {error}") from None
        return context
