"""``lictor secure``: the leader replaces every key that derives from ``encrypt``, or that such a key has sealed.

The replicated state names the current step and what it replaces. Each step compares that with the keys in use, so a
new leader continues where the last one stopped.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable

from node.backend.protocol.key_rpcs import (
    ChangeServerKeys,
    GetKeyRing,
    KeyRingStatus,
    KeyStatus,
    ListExposedSecrets,
    RotateKey,
    Secure,
)
from node.backend.protocol.operator_rpcs import GetRotationStatus
from node.errors import NodeError, Refused
from node.security.ca.key_ring import key_id
from node.server.hosts.agent_reports import AgentReports
from node.server.hosts.node_certificates import NodeCertificates
from node.server.keys.cluster_keys import ClusterKeys
from node.server.keys.resealing import count_by_key
from node.server.mesh_ca.authority import MeshCa
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.rows.cluster_keys import CLUSTER_KEY, DONE, MESH_CA, NODE_CA, NODE_CA_KEY, KeyState
from raftstate.replica.replica import Replica
from raftstate.state.certificate_authority import active_root
from raftstate.state.sealed import sealed_values
from raftstate.state.store import Store

log = logging.getLogger("lictor.keys")

CHECK_INTERVAL_S = 0.5


class Securing:
    """Runs the steps, and reports their progress."""

    def __init__(
        self,
        keys: ClusterKeys,
        replica: Replica,
        certificates: NodeCertificates,
        authority: MeshCa,
        reports: AgentReports,
    ) -> None:
        self._keys = keys
        self._replica = replica
        self._certificates = certificates
        self._authority = authority
        self._reports = reports
        self._waits_for: list[str] = []

    @property
    def _store(self) -> Store:
        return self._replica.machine.store

    async def start(self, request: Secure) -> None:
        """Stop admitting servers and datacenters by ``encrypt``, and start the first step. Raises Refused."""
        state = await self._keys.current_state()
        if state.secure_step:
            return
        if not state.recovery_key:
            raise Refused(
                "afterwards, `encrypt` will not restore this cluster: first run `lictor operator keys recovery-file`",
                reason="no-recovery-key",
                http_status=409,
            )
        await self._keys.write(state, secure_step=CLUSTER_KEY, replaces=(state.active,))
        log.warning("keys: `encrypt` no longer admits servers or datacenters")

    async def run(self, is_leading: Callable[[], bool]) -> None:
        """Advance the steps while this server leads. Runs forever."""
        steps = {CLUSTER_KEY: self._replace_key, NODE_CA: self._replace_node_ca, MESH_CA: self._replace_mesh_ca}
        logged = ""
        for _ in rounds():
            if self._keys.state.secure_step not in steps:
                self._waits_for = []
                await self._replica.watches.until(lambda: self._keys.state.secure_step in steps)
            await asyncio.sleep(CHECK_INTERVAL_S)
            state = self._keys.state
            if state.secure_step not in steps or not is_leading():
                self._waits_for = []
                continue
            try:
                await steps[state.secure_step](state)
            except (NodeError, RaftError) as error:
                self._waits_for = [f"an error to end: {error}"]
                if logged != (logged := str(error)):
                    log.warning("keys: cannot replace the %s yet: %s", state.secure_step, error)

    async def _replace_key(self, state: KeyState) -> None:
        self._waits_for = []
        if state.active in state.replaces:
            await self._keys.rotate(RotateKey())
        elif not await self._keys.reseal():
            await self._certificates.stored_ca()  # a new cluster may not have stored its node CA yet
            cas = self._node_cas()
            await self._keys.write(state, secure_step=NODE_CA, replaces=cas, exposed_index=self._store.index)

    def _node_cas(self) -> tuple[str, ...]:
        """Return the IDs of the trusted node CAs; none if their keys were never on the servers."""
        ca = self._certificates.ca()
        if ca is None and NODE_CA_KEY in self._store.kv.rows:
            raise Refused("the leader cannot use the stored node CA: see its log")
        return tuple(hashlib.sha256(item).hexdigest() for item in ca.certificates) if ca is not None else ()

    async def _replace_node_ca(self, state: KeyState) -> None:
        if set(state.replaces).intersection(self._node_cas()):
            rotation = await self._certificates.status(GetRotationStatus())
            self._waits_for = rotation["WaitsFor"]
            if not rotation["Step"]:
                await self._certificates.replace_derived_ca()
            return
        servers = [member.id for member in self._replica.members()]
        now = asyncio.get_running_loop().time()
        lagging = self._reports.without_trust
        self._waits_for = list(dict.fromkeys((*lagging.names(now), *lagging.silent(servers, now))))
        if self._reports.all_have_trust(servers, now) and (root := active_root(self._store)) is not None:
            await self._keys.write(state, secure_step=MESH_CA, replaces=(root.id,))

    async def _replace_mesh_ca(self, state: KeyState) -> None:
        self._waits_for = []
        if (root := active_root(self._store)) is not None and root.id in state.replaces:
            await self._authority.rotate()
        elif not await self._keys.reseal():
            await self._keys.write(state, secure_step=DONE, replaces=())
            log.warning("keys: every key that derived from `encrypt` has been replaced")

    async def status(self, request: GetKeyRing) -> KeyRingStatus:
        """Return the keys, and the progress."""
        await self._replica.reads.barrier("default")
        ring = self._keys.ring
        state = self._keys.state
        servers = await self._keys.ask_servers(ChangeServerKeys())
        counts = await count_by_key(self._store, ring)
        held = {name: keys["IDs"] for name, keys in servers.items() if keys is not None}
        keys = [
            KeyStatus(
                ID=id,
                Active=id == ring.active_id,
                Secrets=counts[id],
                Servers=sorted(name for name, ids in held.items() if id in ids),
            )
            for id in dict.fromkeys((ring.active_id, *(id for ids in held.values() for id in ids)))
        ]
        return {
            "Keys": keys,
            "Unreadable": counts[""],
            "Unreachable": sorted(servers.keys() - held.keys()),
            "RotatedAt": state.rotated_at,
            "RecoveryKeyID": key_id(state.recovery_key) if state.recovery_key else "",
            "SecureStep": state.secure_step,
            "WaitsFor": self._waits_for,
        }

    async def exposed(self, request: ListExposedSecrets) -> dict[str, list[str]]:
        """Return the secrets that only their owners can replace, and that existed before the key was."""
        index = self._keys.state.exposed_index or self._store.index
        result = dict[str, list[str]]()
        for number, value in enumerate(sealed_values(self._store)):
            if not value.field.is_ca_key and value.create_index <= index:
                result.setdefault(value.field.kind, []).append(value.id)
            if number % 1000 == 0:
                await asyncio.sleep(0)
        return result
