"""The leader rotates the mesh's root and the node CA when they are due, and any server reports their schedules."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from cryptography import x509

from node.backend.protocol.action_rpcs import ActionKind
from node.backend.protocol.ca_rpcs import MESH, NODE, CaSchedule, GetCaSchedules
from node.errors import NodeError
from node.host.x509 import ca_certificate, key_id_of
from node.security.ca.schedule import rotation_time
from node.server.backend.actions import Actions
from node.server.hosts.node_certificates import NodeCertificates
from node.server.membership.clock_check import ServerClocks
from node.server.membership.trusted_time import TrustedTime
from node.server.mesh_ca.authority import MeshCa, previous_root
from proxy.net.jobs import rounds
from raftstate.clock import utc_now
from raftstate.errors import RaftError
from raftstate.model.rows.certificates import CARoots
from raftstate.state import certificate_authority
from raftstate.state.store import Store

log = logging.getLogger("lictor.ca")

INTERVAL_S = 3.0
"""Short, because the clock may jump, and no service gets a certificate from an expired root."""
RETRY_S = 30.0


class Obstacle(NamedTuple):
    """What prevents an automatic rotation."""

    reason: str = ""
    remedy: str = ""


_CLOCKS = Obstacle("the servers' clocks do not agree", "synchronize them with NTP")
_MIGRATION = Obstacle("a migration from Consul is in progress", "finish it: lictor migrate status")
_EXTERNAL = Obstacle(
    "an external CA signs it",
    "have your CA sign the output of: lictor ca csr -next; then run: lictor ca install FILE",
)
_VAULT = Obstacle("Vault signs it", "check the access to Vault; then run: lictor ca rotate")
_NO_KEY = Obstacle(
    "no server has its key", "copy ca-key.pem into a server's tls_dir, or issue all certificates from a new CA"
)
_NO_KEY_ID = Obstacle("it has no key identifier, and so cannot cross-sign", "lictor tls ca rotate")
_ROTATING = Obstacle("a manual rotation has not finished", "see what it waits for: lictor tls ca status")


class AutomaticRotation:
    """One server's view of the schedules."""

    def __init__(
        self,
        store: Callable[[], Store],
        authority: MeshCa,
        certificates: NodeCertificates,
        clocks: ServerClocks,
        trusted: TrustedTime,
        actions: Actions,
    ) -> None:
        self._store = store
        self._authority = authority
        self._certificates = certificates
        self._clocks = clocks
        self._trusted = trusted
        self._actions = actions

    async def run(self, is_leading: Callable[[], bool]) -> None:
        """Rotate what is due while this server leads. Runs forever."""
        for _ in rounds():
            await asyncio.sleep(INTERVAL_S)
            try:
                if is_leading():
                    await self._rotate_due()
            except (NodeError, RaftError) as error:
                log.warning("ca: the automatic rotation has failed, and will be retried: %s", error)
                await asyncio.sleep(RETRY_S)

    async def _rotate_due(self) -> None:
        rotations = {MESH: self._authority.rotate_automatically, NODE: self._certificates.rotate_automatically}
        for schedule in self._schedules():
            if schedule["RotatesAt"] <= schedule["Now"] and not schedule["Obstacle"]:
                await rotations[schedule["Name"]]()
        if self._clocks.all_agree() and await self._certificates.drop_previous(self._trusted.now()):
            await self._actions.record(ActionKind.RETIRE_CA, "the leader dropped the old node CA, which had expired")

    async def schedules(self, request: GetCaSchedules) -> list[CaSchedule]:
        """Read this server's state."""
        return list(self._schedules())

    def _schedules(self) -> Iterator[CaSchedule]:
        bundle: CARoots = certificate_authority.roots(self._store()).value
        if bundle.active_root_id:
            previous = previous_root(bundle.roots, utc_now())
            root = ca_certificate(bundle.roots[0].root_cert)
            yield self._schedule(
                MESH, root, self._mesh_obstacle(bundle), ca_certificate(previous.root_cert) if previous else None
            )
        ca = self._certificates.ca()
        signer = ca_certificate(self._certificates.trusted_pem())
        schedule = self._schedule(NODE, signer, self._node_obstacle(), ca.previous_certificate if ca else None)
        yield {**schedule, "IsLeaked": self._certificates.is_replacing_leaked_ca()}

    def _schedule(
        self, name: str, ca: x509.Certificate, obstacle: Obstacle, previous: x509.Certificate | None
    ) -> CaSchedule:
        return {
            "Name": name,
            "Now": self._clocks.median_s() or time.time(),
            "Starts": ca.not_valid_before_utc.timestamp(),
            "Expires": ca.not_valid_after_utc.timestamp(),
            "RotatesAt": rotation_time(ca).timestamp(),
            "Obstacle": obstacle.reason,
            "Remedy": obstacle.remedy,
            "PreviousExpires": previous.not_valid_after_utc.timestamp() if previous else 0.0,
        }

    def _mesh_obstacle(self, bundle: CARoots) -> Obstacle:
        external = certificate_authority.external_ca(self._store())
        if external.provider:
            return _VAULT if external.vault else _EXTERNAL
        return _MIGRATION if bundle.is_migrating else self._common_obstacle()

    def _node_obstacle(self) -> Obstacle:
        ca = self._certificates.ca()
        if ca is None:
            return _NO_KEY
        if ca.rotating:
            return _ROTATING
        return self._common_obstacle() if key_id_of(ca.signer) else _NO_KEY_ID

    def _common_obstacle(self) -> Obstacle:
        return Obstacle() if self._clocks.all_agree() else _CLOCKS
