"""The JWKS of JWT providers. The agent fetches each key set once for all of its sidecars.

A fetched set is cached on disk and stays in use while its source is unreachable, even after a restart. A new set
replaces the cached set even if it contains no usable key, because that is how an issuer revokes its last key.
"""

import asyncio
import logging
import ssl
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from yarl import URL

from node.backend.state_reads.observable import Observable
from node.errors import Refused
from node.host.files import file_name, write_public
from node.jobs import AgentJob
from node.security.login.fetch import TIMEOUT_S, checked_url, fetch_json, refetch_limit, tls_context_for
from node.security.login.outbound_proxy import proxy_variables
from node.tasks import Tasks
from proxy.authz.jwks import NoSigningKey, read_key_set
from proxy.http_client.environment import ProxyEnvironment
from proxy.net.jobs import rounds
from raftstate.backoff import Backoff
from raftstate.entries.kinds.jwt_provider import KeySource, LocalKeys, RemoteKeys, key_set_text
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.private_keys import from_base64

log = logging.getLogger("lictor.agent")

CACHE_TTL_S = 600.0
"""How long a set is cached, unless the entry overrides it. This is Envoy's default."""
CACHE_TTL_MIN_S = 1.0
RETRY_S = 10.0
"""Delay between attempts while a source is unreachable."""
FILE_POLL_S = 2.0
"""How often a JWKS file is checked for changes."""
FILE_BYTES_MAX = 1024 * 1024
BACKOFF_S = 1.0


class KeySet(Observable):
    """One key set, kept current while it is in use.

    ``text`` is JSON that contains only the public signing keys. If it is empty, ``problem`` gives the reason.
    """

    def __init__(
        self, source: KeySource, issuer: str, cache_path: Path, tasks: Tasks, proxy_environment: ProxyEnvironment
    ) -> None:
        super().__init__()
        self._proxy_environment = proxy_environment
        self.text = ""
        self.problem = "the JWKS is still being fetched"
        self.refreshes = 0
        """Starts at 1, and increases with each fetch that `request_refetch` triggers; 0 for inline keys."""
        self.refcount = 0
        self._issuer = issuer
        self._path = cache_path
        self._saved = ""
        """The content of the cache file."""
        self._refetch_requested = asyncio.Event()
        """Set when a JWT is signed by a key that is not in the set."""
        self._refetch_limit = refetch_limit()
        self.load_error = ""
        """Why the last attempt to load the keys failed; empty if it succeeded."""
        self._task: asyncio.Task[None] | None = None
        if source.remote is not None:
            self._task = tasks.start_job(AgentJob.JWKS, partial(self._watch_url, source.remote))
        elif source.local is not None and source.local.filename:
            self._task = tasks.start_job(AgentJob.JWKS, partial(self._watch_file, Path(source.local.filename)))
        else:
            self._load_inline(source.local or LocalKeys())
        self.refreshes = int(self._task is not None)

    def request_refetch(self) -> None:
        """Request a refetch because a JWT is signed by an unknown key.

        Anyone can send such a JWT, so refetches are limited to a short burst and then one every few seconds.
        """
        self._refetch_requested.set()

    def stop(self) -> None:
        """Stop watching the source."""
        if self._task is not None:
            self._task.cancel()

    def _replace(self, text: str) -> None:
        """Replace the keys. Raises BadKeySet, and keeps the current keys, if the text is not a JWKS."""
        try:
            text = msgspec.json.encode({"keys": [item.jwk for item in read_key_set(text)]}).decode()
            problem = ""
        except NoSigningKey as error:
            problem = str(error)
            text = ""
        if (text, problem) != (self.text, self.problem):
            if problem:
                log.warning("JWTs are rejected: %s", problem)
            self.text = text
            self.problem = problem
            self.notify()
        self.load_error = ""

    def _fail(self, problem: str, source_name: str) -> None:
        if not self.text and problem != self.problem:
            self.problem = problem
            self.notify()
        if problem != self.load_error:
            self.load_error = problem
            log.warning(
                "cannot load the JWKS from %s%s: %s",
                source_name,
                " (the cached keys stay in use)" if self.text else "",
                problem,
            )

    def _load_inline(self, local: LocalKeys) -> None:
        try:
            self._replace(key_set_text(local.jwks))
        except ValueError as error:
            self._fail(str(error), "JSONWebKeySet.Local.JWKS")

    async def _watch_file(self, path: Path) -> None:
        last_seen: object = None
        for _ in rounds():
            was_requested = self._pop_refetch_request()
            try:
                file_stat = await asyncio.to_thread(path.stat)
                stamp = file_stat.st_mtime_ns, file_stat.st_size, file_stat.st_ino
                if stamp != last_seen:
                    last_seen = stamp
                    self._replace((await asyncio.to_thread(_read, path)).decode("utf-8-sig"))
            except (OSError, ValueError) as error:
                text = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
                if text != last_seen:
                    last_seen = text
                    self._fail(f"{path}: {text}", str(path))
            await self._wait_for_refresh(FILE_POLL_S, was_requested=was_requested)

    async def _watch_url(self, remote: RemoteKeys) -> None:
        try:
            self._saved = (await asyncio.to_thread(_read, self._path)).decode()
            self._replace(self._saved)
        except OSError, ValueError:
            pass  # there is no usable cache file; the set is fetched below
        cache_s = max(parse_duration_s(remote.cache_duration) or CACHE_TTL_S, CACHE_TTL_MIN_S)
        for _ in rounds():
            was_requested = self._pop_refetch_request()
            succeeded = await self._fetch(remote)
            delay_s = cache_s if succeeded and self.text else min(cache_s, RETRY_S)
            await self._wait_for_refresh(delay_s, was_requested=was_requested)

    def _pop_refetch_request(self) -> bool:
        requested = self._refetch_requested.is_set()
        self._refetch_requested.clear()
        return requested

    async def _wait_for_refresh(self, delay_s: float, *, was_requested: bool) -> None:
        """Announce that a requested refresh has finished, then sleep until the next refresh is due or requested."""
        if was_requested:
            self.refreshes += 1
            self.notify()
        with suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._refetch_requested.wait()
                while not self._refetch_limit.take(time.monotonic()):  # noqa: ASYNC110 - it refills over time
                    await asyncio.sleep(self._refetch_limit.wait_s(time.monotonic()))

    async def _fetch(self, remote: RemoteKeys) -> bool:
        """Fetch the set, using the entry's retry policy, and return whether that succeeded."""
        retry = remote.retry_policy
        back_off = retry.retry_policy_back_off if retry is not None else None
        delay_s = (parse_duration_s(back_off.base_interval) if back_off is not None else 0) or BACKOFF_S
        max_delay_s = (parse_duration_s(back_off.max_interval) if back_off is not None else 0) or 10 * delay_s
        backoff = Backoff(delay_s, max_delay_s)
        retries_max = retry.num_retries if retry is not None else 0
        while True:
            try:
                self._replace(await self._download(remote))
                await self._save()
                return True
            except (Refused, ValueError, OSError) as error:
                if backoff.retries >= retries_max:
                    self._fail(str(error), str(URL(remote.uri or self._issuer).with_query(None)))
                    return False
            await asyncio.sleep(backoff.next_s())

    async def _download(self, remote: RemoteKeys) -> str:
        cluster = remote.jwks_cluster
        fetch = partial(
            fetch_json,
            proxy_environment=self._proxy_environment,
            tls=await asyncio.to_thread(_tls_context, remote),
            timeout_s=remote.request_timeout_ms / 1000 or TIMEOUT_S,
            connect_timeout_s=parse_duration_s(cluster.connect_timeout) if cluster is not None else 0.0,
        )
        if remote.uri:
            url = checked_url(remote.uri, "JSONWebKeySet.Remote.URI")
        else:
            url = await jwks_url(self._issuer, fetch)
        return msgspec.json.encode(await fetch(url)).decode()

    async def _save(self) -> None:
        """Cache the keys on disk. The old file is removed first, so that a failed write leaves no revoked key."""
        if self.text != self._saved:
            await asyncio.to_thread(self._path.unlink, missing_ok=True)
            if self.text:
                await asyncio.to_thread(write_public, self._path, self.text.encode())
            self._saved = self.text


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"is larger than {FILE_BYTES_MAX} bytes")
    return data


def _tls_context(remote: RemoteKeys) -> ssl.SSLContext:
    certificates = remote.jwks_cluster.tls_certificates if remote.jwks_cluster is not None else None
    ca = certificates.trusted_ca if certificates is not None else None
    if ca is None:
        return tls_context_for("", "")
    pem = _read(Path(ca.filename)) if ca.filename else from_base64(ca.inline_bytes) or ca.inline_string
    if not pem:  # `tls_context_for` would fall back on the system's CAs
        raise Refused("TrustedCA is empty")
    return tls_context_for(pem, "TrustedCA")


class KeySets:
    """The key sets that this host's sidecars need."""

    def __init__(self, directory: Path, mesh_domains: Collection[str] = ()) -> None:
        self._mesh_domains = mesh_domains
        self._directory = directory
        self._sets: dict[bytes, KeySet] = {}
        self._tasks = Tasks("key sets")

    def acquire(self, source: KeySource, issuer: str = "") -> KeySet:
        """Return a key set, which is kept current until `release`. ``issuer`` is used for OIDC discovery."""
        key = msgspec.json.encode(source) + issuer.encode()
        key_set = self._sets.get(key)
        if key_set is None:
            path = self._directory / file_name(key.decode())
            key_set = KeySet(source, issuer, path, self._tasks, self._proxy_environment)
            self._sets[key] = key_set
        key_set.refcount += 1
        return key_set

    def _proxy_environment(self) -> dict[str, str]:
        return proxy_variables(self._mesh_domains)

    def release(self, key_set: KeySet) -> None:
        """Release a key set returned by `acquire`."""
        key_set.refcount -= 1
        if not key_set.refcount:
            key_set.stop()
            self._sets = {key: item for key, item in self._sets.items() if item is not key_set}

    async def close(self) -> None:
        """Stop watching all key sets."""
        self._sets.clear()
        await self._tasks.close()


async def jwks_url(issuer: str, fetch: Callable[[URL], Awaitable[dict[str, Any]]]) -> URL:
    """Return the URL at which an issuer publishes its keys (OpenID Connect Discovery, section 4). Raises Refused."""
    url = checked_url(f"{issuer.removesuffix('/')}/.well-known/openid-configuration", "Issuer")
    document = await fetch(url)
    if (document_issuer := document.get("issuer")) != issuer:
        raise Refused(
            f"{url} is for the issuer {str(document_issuer)[:200]!r}, not {issuer!r}: correct the provider's Issuer"
        )
    keys_url = checked_url(str(document.get("jwks_uri") or ""), f"jwks_uri in {url}")
    if url.scheme == "https" and keys_url.scheme != "https":
        raise Refused(f"jwks_uri in {url} is not an https:// URL: to use it anyway, set JSONWebKeySet.Remote.URI")
    return keys_url
