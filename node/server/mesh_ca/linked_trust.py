"""On the leader: follows the mesh roots and revocations of every linked cluster, and stores them in Raft.

Until the cluster has a link, it runs no task.

It also stores whether each cluster works (`LinkedTrust.is_working`). That ends at once and returns only after
`RENEWAL_GRACE_S`, so a link that flaps causes at most two writes in that time.

A root with the subject of another cluster's root is rejected, because OpenSSL finds issuers by name.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, cast

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from node.backend.interface import Backend, backend_of
from node.errors import NodeError, Refused
from node.host.x509 import are_confusable
from node.jobs import ServerJob
from node.tasks import Tasks, wait_for_event
from proxy.identity.ca_progress import RENEWAL_GRACE_S
from proxy.net.jobs import record_success, rounds
from raftstate.errors import RaftError
from raftstate.model.rows.linked_trust import LinkedTrust, MeshTrust
from raftstate.model.values.clusters import describe_cluster, peer_of
from raftstate.model.wire import from_fields_of, to_msgpack
from raftstate.replica.replica import Replica
from raftstate.state.certificate_authority import ROOTS_MAX
from raftstate.state.commands import DeleteLinkedTrust, SetLinkedTrust
from raftstate.state.linked_trust import (
    LINK_KEYS,
    LinkedCluster,
    LinkedTrusts,
    domain_problem,
    linked_clusters,
    trusted_rows,
)
from raftstate.state.store import Store

log = logging.getLogger("lictor.ca")

RETRY_S = 0.25
RECHECK_S = 5.0
"""How often a cluster that has a leader, but does not count as working yet, is judged again."""
TRUST_BYTES_MAX = 512 * 1024
IMPORTED_SERVICES_MAX = 2000
NAME_CHARS_MAX = 128
"""How many of a peer's services get a virtual address, and the longest name of one."""
WRITE_BYTES_PER_S = 64 * 1024
"""Limits how fast a linked cluster can make the Raft log grow."""


class TrustFollower:
    """Keeps the table of linked clusters' trust current."""

    def __init__(self, replica: Replica, backend: Backend, datacenter: str) -> None:
        self._replica = replica
        self._backend = backend
        self._datacenter = datacenter.lower()
        self._tasks = Tasks("linked trust")
        self._wake = asyncio.Event()
        self._following: dict[tuple[str, LinkedCluster], asyncio.Task[Any]] = {}
        self._is_running = False
        self._unsubscribe: Callable[[], None] = lambda: None

    @property
    def _store(self) -> Store:
        return self._replica.machine.store

    def start(self) -> None:
        """Follow the links and the leadership."""
        loop = asyncio.get_running_loop()

        def on_change(*_: object) -> None:
            loop.call_soon(self._changed)

        self._unsubscribe = self._replica.watches.listen(list(LINK_KEYS), on_change)
        self._replica.on_leader(on_change)
        self._changed()

    async def stop(self) -> None:
        """Stop following."""
        self._is_running = True  # so that a pending callback starts nothing
        self._unsubscribe()
        await self._tasks.close()

    def _changed(self) -> None:
        self._wake.set()
        if not self._is_running and (linked_clusters(self._store) or self._store.of(LinkedTrusts).rows):
            self._is_running = True
            self._tasks.start_job(ServerJob.LINKED_CLUSTERS, self._run)

    async def _run(self) -> None:
        for _ in rounds():
            self._wake.clear()
            is_leader = self._replica.is_leader
            links = linked_clusters(self._store) if is_leader else {}
            links.pop(self._datacenter, None)
            for link in self._following.keys() - links.items():
                self._following.pop(link).cancel()
            for link in links.items() - self._following.keys():
                self._following[link] = self._tasks.start_job(ServerJob.LINKED_ROOTS, partial(self._follow, *link))
            stale = self._store.of(LinkedTrusts).rows.keys() - links.keys() if is_leader else set()
            try:
                for cluster in stale:
                    await self._backend.apply(DeleteLinkedTrust(cluster))
            except (NodeError, RaftError) as error:
                log.debug("ca: cannot delete the roots of a removed link yet: %s", error)
            await wait_for_event(self._wake, RETRY_S if stale else None)

    async def _follow(self, cluster: str, link: LinkedCluster) -> None:
        params = {} if peer_of(cluster) else {"cluster": self._datacenter}
        loop = asyncio.get_running_loop()
        last_error = ""
        has_leader_since = math.inf
        while True:
            try:
                events = backend_of(self._backend, cluster).subscribe("link.trust", params)
                async with aclosing(cast(Any, events)):
                    wait_s = None
                    while True:
                        async with asyncio.timeout(wait_s):
                            event = await anext(events)
                        has_leader_since = min(has_leader_since, loop.time()) if event.has_leader else math.inf
                        for value in event.upserts.values():
                            row = _row_of(cluster, link, msgspec.convert(value, MeshTrust))
                            is_working = self._counts_as_working(cluster, loop.time() - has_leader_since)
                            await self._save(replace(row, is_working=is_working))
                            last_error = ""
                            record_success()
                        if not event.has_leader:
                            await self._save_outage(cluster, link)
                        wait_s = RECHECK_S if event.has_leader and not self._working_row(cluster, link) else None
            except TimeoutError:
                continue  # a new subscription repeats the last result, without crossing the link
            except (NodeError, RaftError, msgspec.ValidationError) as error:
                level = logging.WARNING if isinstance(error, Refused) and str(error) != last_error else logging.DEBUG
                log.log(level, "ca: cannot update the mesh roots of %s: %s", describe_cluster(cluster), error)
                last_error = str(error)
            has_leader_since = math.inf
            with suppress(NodeError, RaftError, TimeoutError):  # the next attempt repeats it
                await self._save_outage(cluster, link)
            await asyncio.sleep(RETRY_S)

    def _counts_as_working(self, cluster: str, has_leader_for_s: float) -> bool:
        """The duration is negative without a leader. A new link need not wait, because it has had no callers."""
        old = self._store.of(LinkedTrusts).rows.get(cluster)
        needed_s = 0.0 if old is None or old.is_working else RENEWAL_GRACE_S
        return has_leader_for_s >= needed_s

    def _working_row(self, cluster: str, link: LinkedCluster) -> LinkedTrust | None:
        row = self._store.of(LinkedTrusts).rows.get(cluster)
        return row if row is not None and row.is_working and link.describes(row) else None

    async def _save_outage(self, cluster: str, link: LinkedCluster) -> None:
        """Store that a cluster is not known to work, and keep its roots and revocations."""
        if self._working_row(cluster, link):
            # A new leader may not have applied the last revocations yet.
            await self._backend.query("connect.linked_trust", mode="consistent")
        if row := self._working_row(cluster, link):
            await self._save(replace(row, is_working=False, create_index=0, modify_index=0))

    async def _save(self, row: LinkedTrust) -> None:
        """Store a row if it has changed. Raises Refused if it is invalid."""
        store = self._store
        old = store.of(LinkedTrusts).rows.get(row.cluster)
        if old is not None and replace(old, create_index=0, modify_index=0) == row:
            return
        size = len(to_msgpack(row))
        if size > TRUST_BYTES_MAX:
            raise Refused(f"its roots and revocations exceed {TRUST_BYTES_MAX // 1024} KiB")
        other_roots = [root.root_cert for root in store.ca_roots.rows.values()]
        other_roots += (pem for other in trusted_rows(store) if other.cluster != row.cluster for pem in other.roots)
        if problem := domain_problem(store, row) or roots_problem(row.roots, other_roots):
            raise Refused(problem)
        (await self._backend.apply(SetLinkedTrust(row))).unwrap()
        if old is None or old.roots != row.roots:
            log.info("ca: trusting %d mesh roots of %s", len(row.roots), describe_cluster(row.cluster))
        await asyncio.sleep(size / WRITE_BYTES_PER_S)


def _row_of(cluster: str, link: LinkedCluster, trust: MeshTrust) -> LinkedTrust:
    names = tuple(name for name in trust.exported_services if 0 < len(name) <= NAME_CHARS_MAX and name.isprintable())
    return from_fields_of(
        LinkedTrust,
        trust,
        exported_services=names[:IMPORTED_SERVICES_MAX],
        cluster=cluster,
        link_id=link.link_id,
        datacenter=link.datacenter,
    )


def roots_problem(roots: tuple[str, ...], other_roots: Iterable[str]) -> str:
    """Return why a cluster's roots cannot be trusted; empty if they can.

    A root that OpenSSL may take for another cluster's could break that cluster's handshakes.
    """
    if not 0 < len(roots) <= ROOTS_MAX:
        return f"it has {len(roots)} roots, but must have 1 to {ROOTS_MAX}"
    others = [x509.load_pem_x509_certificate(pem.encode()) for pem in other_roots]
    for pem in roots:
        try:
            (root,) = x509.load_pem_x509_certificates(pem.encode())
            root.verify_directly_issued_by(root)
            is_plain = root.public_bytes(Encoding.PEM).decode() == pem
        except ValueError, TypeError, InvalidSignature:
            is_plain = False
        if not is_plain:
            return "one of its roots is not a single self-signed certificate in PEM format"
        if any(other != root and are_confusable(root, other) for other in others):
            return f"its root {root.subject.rfc4514_string()[:80]!r} has the name of another cluster's root"
    return ""
