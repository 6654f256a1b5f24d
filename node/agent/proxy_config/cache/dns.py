"""The views that recent DNS lookups have read, and the DNS token's permissions, cached on disk.

They stay subscribed, so their files are as current as the agent is. After a restart, the files answer lookups until a
server sends newer data.

The saved permissions may be up to `REFRESH_INTERVAL_S` older than an outage.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from node.agent.proxy_config.cache import saved_view
from node.agent.proxy_config.cache.files import CacheFiles
from node.agent.proxy_config.cache.saved_view import SavedView, ViewFile
from node.backend.acl.access_control import AccessControl
from node.backend.acl.tokens import Principal, principal_of
from node.backend.interface import Backend
from node.backend.state_reads.live_views import View, Views
from node.backend.state_reads.views import canonical
from node.config.agent_options import AgentOptions
from node.errors import NodeError, Refused
from node.jobs import AgentJob
from node.tasks import Tasks
from proxy.net.jobs import rounds
from raftstate.acl import DENY
from raftstate.model.reason_codes import TOKEN_NOT_FOUND
from raftstate.model.rows.acl import Grants

FOLDER = "state"
LOAD_TIMEOUT_S = 2.0
"""How long a lookup may wait for a view that has not been loaded yet."""
RETENTION_S = 3600.0
"""How long an unused view is kept, counted while the cluster has a leader."""
REFRESH_INTERVAL_S = 30.0
FIRST_REFRESH_S = 1.0
"""Applies until a contact with a leader is recorded. Without that, the files count as too old."""


class SavedToken(msgspec.Struct, frozen=True):
    """The permissions of the DNS token."""

    secret_hash: str
    grants: Grants
    denies_by_default: bool


class StateFile(msgspec.Struct, frozen=True):
    """What applies to all cached views."""

    current_at: float = 0.0
    """When they were last known to be current, in seconds since the epoch."""
    token: SavedToken | None = None


class CachedView(msgspec.Struct):
    """A view that DNS has read."""

    saved: SavedView
    unused_s: float = 0.0
    is_evicted: bool = False

    def reuse(self) -> bool:
        """Record that a reply built from the view is wanted again, and return whether it may be sent."""
        self.unused_s = 0.0
        return not (self.is_evicted or self.saved.is_restored)


class DnsCache:
    """The cache of all DNS listeners of an agent."""

    def __init__(
        self, options: AgentOptions, backend: Backend, views: Views, directory: Path, access: AccessControl | None
    ) -> None:
        self._options = options
        self._backend = backend
        self._views = views
        self._access = access
        self._files = CacheFiles(directory)
        self._cached: dict[str, CachedView] = {}
        self._state = StateFile()
        self._restored_principal: Principal | None = None
        self._use_files_at = 0.0
        self._has_views = asyncio.Event()
        self._tasks = Tasks("DNS cache")

    async def start(self) -> None:
        """Read the files, and watch their views."""
        self._use_files_at = asyncio.get_running_loop().time() + self._options.cache_after_s
        for state in await asyncio.to_thread(self._files.load, FOLDER, StateFile):
            self._state = state
        for file in await asyncio.to_thread(self._files.load, saved_view.FOLDER, ViewFile):
            self._add(file.name, file.params, file)
        self._tasks.start_job(AgentJob.DNS_CACHE, self._refresh)

    async def stop(self) -> None:
        """Stop watching the views. The files stay."""
        await self._tasks.close()
        for cached in self._cached.values():
            cached.saved.close()
        self._cached.clear()
        await self._files.close()

    def use(self, name: str, params: Mapping[str, Any]) -> CachedView:
        """Return a query's view, which is cached from now on."""
        cached = self._cached.get(canonical(name, params))
        if cached is None:
            cached = self._add(name, params)
            self._record_contact()
        cached.unused_s = 0.0
        return cached

    async def newest(self, cached: CachedView, max_stale_s: float) -> View:
        """Return the servers' rows, or else the file's. Raises NodeError if there are none that are recent enough."""
        saved = cached.saved
        if saved.is_restored:
            await saved.live.ready(self._use_files_at - asyncio.get_running_loop().time())
            if self._has_leader:
                saved.prefer_live_rows()
        if saved.is_restored and time.time() - self._state.current_at <= max_stale_s:
            view = saved.startup_view()
            saved.use_file()
            return view
        if not await saved.live.ready(LOAD_TIMEOUT_S) or saved.is_restored:
            raise NodeError(f"no current data for {saved.live.name} yet")
        return saved.live

    async def principal(self, access: AccessControl) -> Principal:
        """Return the DNS token's principal, from the file while the views come from theirs. Raises Refused (403)."""
        secret_hash = access.hash_for("", "dns")
        if (restored := self._principal_from_file(access, secret_hash)) is not None:
            return restored
        try:
            principal = await access.tokens.resolve_hash(secret_hash)
        except Refused as error:
            if error.reason == TOKEN_NOT_FOUND:
                self._save_token(None)
            raise
        token = SavedToken(secret_hash, principal.grants, access.tokens.default == DENY)
        self._save_token(token if principal.accessor_id else None)  # a configured management token needs no server
        return principal

    def evict(self, unused_s: float = 0.0) -> None:
        """Give up the views that have been unused for this long, with their subscriptions and files."""
        for view_id, cached in tuple(self._cached.items()):
            if cached.unused_s >= unused_s:
                cached.is_evicted = True
                cached.saved.remove()
                del self._cached[view_id]
        if not self._cached:
            self._has_views.clear()

    @property
    def _has_leader(self) -> bool:
        return self._backend.contact().known_leader

    @property
    def _uses_files(self) -> bool:
        return any(cached.saved.is_restored for cached in self._cached.values())

    def _add(self, name: str, params: Mapping[str, Any], file: ViewFile | None = None) -> CachedView:
        cached = CachedView(SavedView(self._views, self._files, name, params, file))
        self._cached[cached.saved.id] = cached
        self._has_views.set()
        return cached

    def _principal_from_file(self, access: AccessControl, secret_hash: str) -> Principal | None:
        token = self._state.token
        if token is None or token.secret_hash != secret_hash or self._has_leader or not self._uses_files:
            return None
        now = time.time()
        if 0 < access.tokens.deny_offline_after_s < now - self._state.current_at:
            return None
        if self._restored_principal is None:
            default = DENY if token.denies_by_default else access.tokens.default
            self._restored_principal = principal_of(token.grants, default)
        expires_at = self._restored_principal.expires_at
        return self._restored_principal if expires_at is None or now < expires_at else None

    def _save_token(self, token: SavedToken | None) -> None:
        if token != self._state.token:
            self._restored_principal = None
            self._save(replace(self._state, token=token))

    def _record_contact(self) -> None:
        if self._has_leader and not self._uses_files:
            self._save(replace(self._state, current_at=time.time()))

    def _save(self, state: StateFile) -> None:
        self._state = state
        self._files.put(FOLDER, "state", lambda: state)

    async def _refresh(self) -> None:
        """While the cluster has a leader, evict unused views, and keep the state's file current."""
        for _ in rounds():
            await self._has_views.wait()
            interval_s = REFRESH_INTERVAL_S if self._state.current_at else FIRST_REFRESH_S
            await asyncio.sleep(interval_s)
            if not self._has_leader:
                continue
            for cached in self._cached.values():
                cached.saved.prefer_live_rows()
                cached.unused_s += interval_s
            self.evict(RETENTION_S)
            self._record_contact()
            if self._access is not None:
                with suppress(Refused):  # the agent reports its invalid tokens elsewhere
                    await self.principal(self._access)
