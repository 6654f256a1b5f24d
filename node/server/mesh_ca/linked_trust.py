"""On the leader: follows the mesh roots and revocations of every linked cluster, and stores them in Raft.

Until the cluster has a link, it runs no task.

A root with the subject of another cluster's root is rejected, because OpenSSL finds issuers by name.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import aclosing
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
        last_error = ""
        while True:
            try:
                events = backend_of(self._backend, cluster).subscribe("link.trust", params)
                async with aclosing(cast(Any, events)):
                    async for event in events:
                        for value in event.upserts.values():
                            await self._save(_row_of(cluster, link, msgspec.convert(value, MeshTrust)))
                            last_error = ""
                            record_success()
            except (NodeError, RaftError, msgspec.ValidationError) as error:
                level = logging.WARNING if isinstance(error, Refused) and str(error) != last_error else logging.DEBUG
                log.log(level, "ca: cannot update the mesh roots of %s: %s", describe_cluster(cluster), error)
                last_error = str(error)
            await asyncio.sleep(RETRY_S)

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
        except (ValueError, TypeError, InvalidSignature):
            is_plain = False
        if not is_plain:
            return "one of its roots is not a single self-signed certificate in PEM format"
        if any(other != root and are_confusable(root, other) for other in others):
            return f"its root {root.subject.rfc4514_string()[:80]!r} has the name of another cluster's root"
    return ""
