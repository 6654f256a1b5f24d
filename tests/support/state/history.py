"""A state machine with its history, without a cluster."""

import secrets
from contextlib import asynccontextmanager

import msgspec
from msgspec.structs import replace

from node.api.http.endpoints.history.batches import writes_of
from node.backend.protocol import history_rpcs as h
from node.backend.state_reads.store_reads import StoreReads
from node.config.settings import HistorySettings
from node.observability.history.archive import Archive
from node.observability.history.backfill import copy_page
from node.observability.history.listing import list_history
from node.observability.history.recorder import Recorder
from node.observability.history.selection import Viewer
from node.observability.history.undo import Planner
from node.security.ca.key_ring import KeyRing
from raftstate.acl import ALLOW_ALL
from raftstate.clock import utc_now
from raftstate.model.levels import LEVEL
from raftstate.model.rows import new_defaults
from raftstate.model.values.operations import request_ids, undo_operation
from raftstate.state import levels
from raftstate.state.commands import KVSet
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine
from tests.support.api import http_api

EVERYTHING = Viewer(ALLOW_ALL)


class Recorded:
    """One server. Another one on the same directory is that server after a restart."""

    def __init__(self, directory, cluster_key=b"k" * 32, **settings):
        self.directory = directory
        self.ring = KeyRing(cluster_key)
        self.recorder = Recorder(directory, self.ring, HistorySettings(**settings), lambda: self.store)
        self.machine = StateMachine(self.recorder)
        self.planner = Planner(self.recorder, lambda: self.store)
        self.write(KVSet(levels.KEY, b"%d" % LEVEL))
        self.write(KVSet(new_defaults.KEY, b"history-values"))

    @property
    def store(self):
        return self.machine.store

    def apply(self, command, request_id=""):
        envelope = Envelope(request_id, utc_now().isoformat(), command)
        return self.machine.apply(self.store.index + 1, encode_envelope(envelope))

    def write(self, command, request_id=""):
        """Apply a command that must succeed, and return its index."""
        applied = self.apply(command, request_id)
        assert applied.refusal is None, applied.refusal
        return applied.index

    def install_snapshot_of(self, other):
        snapshot = other.machine.snapshot()
        self.machine.restore(list(snapshot))
        snapshot.close()

    async def listing(self, *objects, viewer=EVERYTHING, limit=1000, **selector):
        query = h.ListHistory(selector=h.Selector(objects, **selector), limit=limit)
        return await list_history(self.recorder, viewer, query)

    async def changes(self, *objects, **options):
        """Return the changes, the oldest first."""
        listing = await self.listing(*objects, **options)
        return [change for entry in reversed(listing.entries) for change in entry.changes]

    async def pages(self, request, viewer=EVERYTHING):
        """Yield the pages of a plan, as an agent receives them."""
        while True:
            page = msgspec.msgpack.decode(
                msgspec.msgpack.encode(await self.planner.page(viewer, request)), type=h.UndoPage
            )
            yield page
            if page.next is None:
                return
            request = replace(request, cursor=page.next)

    async def revert(self, request, viewer=EVERYTHING):
        """Revert what can be reverted, and return the reasons why the rest cannot."""
        reasons = []
        ids = None
        async for page in self.pages(request, viewer):
            reasons += [obstacle.reason for obstacle in (*page.obstacles, *page.skipped)]
            ids = ids or request_ids(undo_operation(page.point, secrets.token_hex(5)), is_series=True)
            for command in writes_of(page):
                self.write(command, next(ids))
        return reasons

    async def undo(self, index, viewer=EVERYTHING, *, objects=(), **fields):
        return await self.revert(h.PlanUndo(index=index, selector=h.Selector(objects), **fields), viewer)

    async def restore(self, prefix, time_s, **fields):
        return await self.revert(
            h.PlanUndo(selector=h.Selector(prefix=prefix), is_restore=True, time=time_s, **fields)
        )

    async def serve(self, rpc):
        """Respond to another server."""
        if isinstance(rpc, h.CopyHistory):
            return msgspec.msgpack.encode(await copy_page(self.recorder, rpc))
        return msgspec.msgpack.encode(await self.recorder.use(Archive.coverage))


@asynccontextmanager
async def serving_history(directory, **options):
    """Yield an agent whose backend keeps a history, and that history."""
    history = Recorded(directory / "history")
    backend = http_api.SigningBackend(http_api.TestCa())
    backend.machine = history.machine
    backend.reads = StoreReads(history.machine, backend.watches)
    backend._index = history.store.index
    backend._handlers[h.PlanUndo] = lambda request: history.planner.page(EVERYTHING, request)
    backend._handlers[h.ListHistory] = lambda request: list_history(history.recorder, EVERYTHING, request)
    async with http_api.serving(directory, backend=backend, **options) as node:
        yield node, history
    await backend.close()
