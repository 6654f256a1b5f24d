"""Detects writes that reach Consul after the handover's snapshot, from clients that bypass Lictor's agents."""

import threading
from collections.abc import Sequence
from contextlib import suppress

from node.api.client.client import ROUTES, ApiClient
from node.api.client.subjects.kv import key_path
from node.migration.errors import MigrationError
from raftstate.user_errors import UserFacingError

WAIT_S = 5
RETRY_S = 0.1


_KEYS_PATH = key_path("")


class LateWrites:
    """Watches lists on every server, from now until `close`."""

    def __init__(self, servers: Sequence[ApiClient], settings_paths: Sequence[str], snapshot_index: int) -> None:
        self._paths = (_KEYS_PATH, ROUTES.sessions.all().path, *settings_paths)
        self.snapshot_index = snapshot_index
        self._changed_path = ""
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._watch, args=(server.copy_with(wait_s=0), path), daemon=True)
            for server in servers
            for path in self._paths
        ]
        for thread in self._threads:
            thread.start()

    def poll(self, consul: ApiClient) -> None:
        """Ask the leader now."""
        for path in self._paths:
            self._read(consul, path, {"consistent": ""})

    def close(self) -> None:
        """Stop watching."""
        self._stopped.set()

    def join(self) -> None:
        """Stop watching, and wait for the responses in flight."""
        self.close()
        for thread in self._threads:
            thread.join()

    def require_none(self) -> None:
        """Raise MigrationError if a write was seen."""
        if self._changed_path:
            raise MigrationError(
                f"Consul's {self._changed_path} changed during the handover: a session expired, or a client uses "
                "Consul's servers directly and must use a Lictor agent instead"
            )

    def _watch(self, server: ApiClient, path: str) -> None:
        params = {"stale": "", "index": str(self.snapshot_index), "wait": f"{WAIT_S}s"}
        while not self._stopped.is_set() and not self._changed_path:
            with suppress(UserFacingError):
                self._read(server, path, params)
                continue
            self._stopped.wait(RETRY_S)

    def _read(self, server: ApiClient, path: str, params: dict[str, str]) -> None:
        if path == _KEYS_PATH:
            params = params | {"keys": "", "separator": "/"}
        response = server.get(path, params, allow_404=True, blocking_wait_s=WAIT_S)
        if int(response.headers.get("X-Consul-Index", 0)) > self.snapshot_index:
            self._changed_path = path
