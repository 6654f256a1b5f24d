"""Locks and semaphores on keys, compatible with the protocol of Consul's client library.

A lock is the key ``PREFIX/.lock``, held by a session. For a semaphore, that key lists the sessions that hold a slot,
and each contender also has a key ``PREFIX/SESSION``, which is deleted with its session.

Sessions expire only by TTL and are not tied to the agent's node. Otherwise, losing the agent would release the lock
while the program still runs. The holder counts the TTL from before it sends each renewal, so it notices the loss
before the servers can give the lock to someone else.
"""

import base64
import json
import signal
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import suppress
from typing import override

from cli.api.client import Api
from cli.errors import CliError, NoAgent, NoLeader, OutcomeUnknown, Rejected, UserFacingError
from cli.terminal.output import note
lazy from node.api.client.results import KVEntry

LOCK_FLAGS = 0x2DDCCBC058A50C18
SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0
"""The KV flag values by which Consul's client library recognises its keys."""
RETRY_S = 0.5
RETRYABLE = (NoLeader, NoAgent, OutcomeUnknown)
"""Errors that are worth retrying."""


class LockConflict(CliError):
    """The key is in use for something other than this lock."""


class SessionLock(ABC):
    """A lock or semaphore slot, held through a dedicated session."""

    behavior = "release"
    """What the servers do with the session's keys when it ends."""

    def __init__(
        self, api: Api, prefix: str, ttl_s: float, name: str, forwarded_signals: Iterable[signal.Signals]
    ) -> None:
        api.load_subjects()
        self.api = api.copy_with(wait_s=ttl_s / 3, query={})
        self.prefix = prefix
        self.key = f"{prefix}/.lock"
        self.ttl_s = ttl_s
        self._default_timeout_api = api
        self._name = name
        self._blocked_signals = tuple(forwarded_signals)
        self.valid_until = 0.0
        """The monotonic time until which the session is certain to be valid."""
        self.session = ""

    @abstractmethod
    def _try_acquire(self, index: int, wait_s: float) -> tuple[bool, int]:
        """Try to acquire the lock, waiting up to ``wait_s``. Return (whether it is held, the next index)."""

    @abstractmethod
    def _still_held(self, index: int, wait_s: float) -> tuple[bool, int]:
        """Wait for a change or the timeout, then return (whether the session still holds the lock, the index)."""

    @abstractmethod
    def _release_keys(self) -> None:
        """Release the lock, and remove its keys if no other session uses them."""

    def open(self) -> None:
        """Create the session."""
        body = {"Name": self._name, "TTL": f"{self.ttl_s:g}s", "Behavior": self.behavior, "NodeChecks": []}
        if self.api.datacenter:
            body["Node"] = self._node_in_datacenter()
        # Block signals until the session id is known; otherwise the session could not be destroyed.
        signal.pthread_sigmask(signal.SIG_BLOCK, self._blocked_signals)
        try:
            self.valid_until = time.monotonic() + self.ttl_s
            self.session = self._default_timeout_api.sessions.create(body)["ID"]
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, self._blocked_signals)

    def _node_in_datacenter(self) -> str:
        """Return the session's node: the agent's own, or one of the servers if it is in another datacenter."""
        api = self._default_timeout_api
        if api.own_datacenter.lower() == api.datacenter.lower():
            return ""
        return str(next((row["Node"] for row in api.catalog.service("consul").fetch()), ""))

    def acquire(self, deadline: float) -> None:
        """Wait for the lock. Raises UserFacingError at ``deadline`` (monotonic), or on a permanent error."""
        index = 0
        while True:
            try:
                self.renew()
                is_held, index = self._try_acquire(index, min(self.ttl_s / 4, max(deadline - time.monotonic(), 0.0)))
                if is_held:
                    return
            except RETRYABLE as error:
                if time.monotonic() > self.valid_until:
                    raise
                note(f"still waiting for {self.key}: {error}")
                time.sleep(RETRY_S)
            if time.monotonic() >= deadline:
                raise CliError(
                    f"timed out waiting for the lock {self.key}. To see its holder: lictor kv get -detailed "
                    f"{self.key}"
                )

    def renew(self) -> None:
        """Renew the session. Raises UserFacingError if it has expired."""
        sent_at = time.monotonic()
        if not self.api.sessions.renew(self.session):
            raise CliError(f"the session of {self.key} has ended, so the lock is lost")
        self.valid_until = sent_at + self.ttl_s

    def keep_alive(self, stop: threading.Event) -> str:
        """Renew the session until ``stop`` is set. Return why the lock was lost, or "" if it was not."""
        index = 0
        while not stop.is_set():
            try:
                self.renew()
                is_held, index = self._still_held(index, self.ttl_s / 4)
                if not is_held:
                    return "its key was released or deleted"
            except RETRYABLE as error:
                if time.monotonic() + RETRY_S > self.valid_until:
                    return f"the servers were unreachable for {self.ttl_s:g} s ({error})"
                stop.wait(RETRY_S)
            except UserFacingError as error:
                return str(error)
        return ""

    def release(self) -> None:
        """Release the lock immediately and end the session.

        Ending the session alone would trigger the lock delay.
        """
        if not self.session:
            return
        try:
            self._release_keys()
        except (Rejected, *RETRYABLE) as error:
            note(f"the lock {self.key} was not released ({error}); it expires in {self.ttl_s:g} s")

    def _put(self, key: str, value: bytes, flags: int, **params: str) -> bool:
        return self._default_timeout_api.kv.put(key, value, {**params, "flags": str(flags)})

    def _read(self, key: str, index: int, wait_s: float, *, recurse: bool = False) -> tuple[list[KVEntry], int]:
        """Return the rows and their index, as soon as that index differs from ``index`` or ``wait_s`` has passed."""
        params = {"consistent": ""}
        if index:
            params |= {"index": str(index), "wait": f"{wait_s * 1000:.0f}ms"}
        response = self.api.kv.entries(key, recurse=recurse).send(params, accepted=(404,))
        return response.json() if response.status == 200 else [], int(response.headers.get("X-Consul-Index", "0"))

    def _check_flags(self, row: KVEntry | None, flags: int) -> None:
        if row is not None and row["Flags"] != flags:
            raise LockConflict(f"the key {self.key} is in use for something else; choose another PREFIX")


class Lock(SessionLock):
    """A lock that one session holds at a time."""

    @override
    def _try_acquire(self, index: int, wait_s: float) -> tuple[bool, int]:
        rows, index = self._read(self.key, index, wait_s)
        row = rows[0] if rows else None
        self._check_flags(row, LOCK_FLAGS)
        if row is not None and row.get("Session"):
            return row["Session"] == self.session, index
        if self.api.kv.put(self.key, b"", {"acquire": self.session, "flags": str(LOCK_FLAGS)}):
            return True, index
        # The lock is free but cannot be acquired: the lock delay after its holder's failure is still running.
        time.sleep(RETRY_S)
        return False, 0

    @override
    def _still_held(self, index: int, wait_s: float) -> tuple[bool, int]:
        rows, index = self._read(self.key, index, wait_s)
        return bool(rows) and rows[0].get("Session") == self.session, index

    @override
    def _release_keys(self) -> None:
        self._put(self.key, b"", LOCK_FLAGS, release=self.session)
        self._default_timeout_api.sessions.destroy(self.session)
        rows, _ = self._read(self.key, 0, 0.0)
        if rows and rows[0]["Flags"] == LOCK_FLAGS and not rows[0].get("Session"):
            params = {"cas": str(rows[0]["ModifyIndex"])}
            self._default_timeout_api.kv.delete(self.key, params)


class Semaphore(SessionLock):
    """A lock that up to ``limit`` sessions hold at a time."""

    behavior = "delete"

    def __init__(
        self, api: Api, prefix: str, ttl_s: float, name: str, forwarded_signals: Iterable[signal.Signals], limit: int
    ) -> None:
        super().__init__(api, prefix, ttl_s, name, forwarded_signals)
        self.limit = limit

    @override
    def _try_acquire(self, index: int, wait_s: float) -> tuple[bool, int]:
        if not index:
            self._put(f"{self.prefix}/{self.session}", b"", SEMAPHORE_FLAGS, acquire=self.session)
        holders, row_index, index = self._holders(index, wait_s)
        if self.session in holders:
            return True, index
        if len(holders) >= self.limit:
            return False, index
        return self._write_holders({*holders, self.session}, row_index), 0

    @override
    def _still_held(self, index: int, wait_s: float) -> tuple[bool, int]:
        holders, _, index = self._holders(index, wait_s)
        return self.session in holders, index

    def _holders(self, index: int, wait_s: float) -> tuple[set[str], int, int]:
        """Return the sessions that hold a slot, the ModifyIndex of the lock key, and the response's index."""
        rows, index = self._read(f"{self.prefix}/", index, wait_s, recurse=True)
        row = next((row for row in rows if row["Key"] == self.key), None)
        self._check_flags(row, SEMAPHORE_FLAGS)
        if row is None:
            return set(), 0, index
        try:
            state = json.loads(base64.b64decode(row["Value"] or ""))
            limit = int(state["Limit"])
            listed_holders = set(state["Holders"] or ())
        except ValueError, KeyError, TypeError:
            raise LockConflict(f"the key {self.key} is not a semaphore; choose another PREFIX") from None
        if limit != self.limit:
            raise LockConflict(f"the semaphore {self.key} has a limit of {limit} holders, but -n is {self.limit}")
        live_sessions = {row["Session"] for row in rows if row.get("Session")}
        return listed_holders & live_sessions, row["ModifyIndex"], index

    def _write_holders(self, holders: set[str], row_index: int) -> bool:
        state = {"Limit": self.limit, "Holders": dict.fromkeys(sorted(holders), True)}
        return self._put(self.key, json.dumps(state).encode(), SEMAPHORE_FLAGS, cas=str(row_index))

    @override
    def _release_keys(self) -> None:
        with suppress(LockConflict):  # in which case there is no slot to release
            holders, row_index, _ = self._holders(0, 0.0)
            while self.session in holders and not self._write_holders(holders - {self.session}, row_index):
                holders, row_index, _ = self._holders(0, 0.0)
        self._default_timeout_api.kv.delete(f"{self.prefix}/{self.session}")
        self._default_timeout_api.sessions.destroy(self.session)
        with suppress(LockConflict):
            holders, row_index, _ = self._holders(0, 0.0)
            if row_index and not holders:
                self._default_timeout_api.kv.delete(self.key, {"cas": str(row_index)})
