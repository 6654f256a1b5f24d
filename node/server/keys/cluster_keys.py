"""Changes to the key ring, which is a file on each server.

A new key is first written to every server's disk, and only then activated through the log. So any leader can open any
secret, and the log and its snapshots never contain a key that the replaced one decrypts.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.interface import APPLY_TIMEOUT_S, Applied
from node.backend.protocol.declarations import encode_rpc
from node.backend.protocol.key_rpcs import (
    ChangeServerKeys,
    ImportKeys,
    RetireKeys,
    RotateKey,
    ServerKeys,
    SetRecoveryKey,
)
from node.backend.protocol.wire import OPERATOR, OperatorRequest, encode
from node.errors import BadRequest, NodeError, Refused
from node.host.files import update_private
from node.host.paths import exists
from node.security.ca.key_ring import KEY_BYTES, KeyRing, key_id, split_keys
from node.security.ca.recovery import Encryption
from node.security.tls.contexts import TlsFiles, load_cluster_key
from node.server.backend.peers import PeerConnections
from node.server.keys.resealing import reseal_all
from proxy.net.jobs import rounds
from raftstate.clock import utc_now
from raftstate.errors import RaftError
from raftstate.model.reason_codes import CONFLICT, SERVERS_DOWN
from raftstate.model.rows.cluster_keys import KeyState
from raftstate.replica.replica import Replica
from raftstate.state.cluster_keys import NO_STATE, key_state
from raftstate.state.commands import Command, SetKeyState

log = logging.getLogger("lictor.keys")

KEYS_MAX = 64
CALL_TIMEOUT_S = 3.0
CHECK_INTERVAL_S = 1.0
SUPPLY_EVERY = 5
RESEAL_INTERVAL_S = 60.0
"""While there are inactive keys: a write may have been sealed before a rotation, and committed after it."""
SETTLE_S = APPLY_TIMEOUT_S + 2.0
"""How long after a rotation such a write may still be in flight."""


class ClusterKeys:
    """One server's ``cluster.key``, and on the leader, the changes to those of all servers."""

    def __init__(
        self,
        ring: KeyRing,
        files: TlsFiles,
        replica: Replica,
        peers: PeerConnections,
        apply: Callable[[Command], Awaitable[Applied]],
    ) -> None:
        self.ring = ring
        self._path = files.cluster_key
        self._join_key_path = files.join_key
        self._replica = replica
        self._peers = peers
        self._apply = apply
        self._join_key = load_cluster_key(files.join_key) if exists(files.join_key) else b""
        self._file_lock = asyncio.Lock()
        self._lock = asyncio.Lock()
        self._resealed: tuple[int, float] = (0, 0.0)
        """The ModifyIndex of the state that the last pass was for, and its time."""

    @property
    def state(self) -> KeyState:
        return key_state(self._replica.machine.store)

    # -- every server ----------------------------------------------------------------------------------------------

    async def change_own(self, request: ChangeServerKeys) -> ServerKeys:
        """Change this server's keys: on disk first, because it must never seal with a key that it could lose."""
        async with self._file_lock:
            data = self.ring.to_bytes(request.add, request.remove)
            if data != b"".join(self.ring.keys.values()):
                await asyncio.to_thread(update_private, self._path, data)
                self.ring.keys = split_keys(data)
        return {"IDs": list(self.ring.keys), "Active": self.ring.active_id}

    def is_file_replaced(self) -> bool:
        """Whether this server's files have other keys than those in use. Blocks on disk I/O."""
        try:
            join_key = self._join_key_path.read_bytes() if exists(self._join_key_path) else b""
            return split_keys(self._path.read_bytes()) != self.ring.keys or join_key != self._join_key
        except OSError, ValueError:
            return True

    async def ask_servers(self, request: ChangeServerKeys) -> dict[str, ServerKeys | None]:
        """Send a request to all servers. The result of one that fails is None."""
        members = self._replica.members()
        results = await asyncio.gather(*(self._ask(member.id, member.address, request) for member in members))
        return {member.id: result for member, result in zip(members, results, strict=True)}

    async def _ask(self, server: str, address: str, request: ChangeServerKeys) -> ServerKeys | None:
        try:
            if server == self._replica.id:
                return await self.change_own(request)
            body = encode(OperatorRequest(request.spec.name, encode_rpc(request)))
            reply = await (await self._peers.get(server, address)).call(OPERATOR, body, CALL_TIMEOUT_S)
            return msgspec.msgpack.decode(reply, type=ServerKeys)
        except NodeError as error:
            level = logging.WARNING if request.add or request.remove else logging.DEBUG
            log.log(level, "keys: cannot update the keys of %s: %s", server, error)
            return None

    async def run(self, has_caught_up: Callable[[], bool]) -> None:
        """Keep the servers' files, the sealed secrets and the escrow consistent with the state. Runs forever."""
        for tick, _ in enumerate(rounds()):
            await self._replica.watches.until(lambda: self.state is not NO_STATE)
            await asyncio.sleep(CHECK_INTERVAL_S)
            if self.state is NO_STATE or self.state.active not in self.ring.keys or not has_caught_up():
                continue
            try:
                await self.change_own(ChangeServerKeys())  # moves the active key to the start of the file
                if self.state.rotated_at and tick % SUPPLY_EVERY == 0:
                    await self._supply_active_key()
                if self._replica.is_leader:
                    await self._catch_up_state()
            except (NodeError, RaftError) as error:
                log.warning("keys: %s", error)

    async def _supply_active_key(self) -> None:
        """Send the ring to a server that joined during a rotation, or was set up with an old file.

        Every server does this, because that one may be the leader. Keys go only to members, and never on request.
        """
        servers = await self.ask_servers(ChangeServerKeys())
        for member in self._replica.members():
            if (keys := servers.get(member.id)) is not None and self.state.active not in keys["IDs"]:
                await self._ask(member.id, member.address, ChangeServerKeys(self.ring.to_bytes()))

    async def _catch_up_state(self) -> None:
        async with self._lock:
            if self.state.recovery_key and set(self.state.escrowed) != self.ring.keys.keys():
                await self.write(self.state)
        state = self.state
        now = asyncio.get_running_loop().time()
        index, resealed_at = self._resealed
        if len(self.ring.keys) > 1 and (index != state.modify_index or now - resealed_at > RESEAL_INTERVAL_S):
            await self.reseal()
            self._resealed = state.modify_index, now

    # -- the leader ------------------------------------------------------------------------------------------------

    async def reseal(self) -> int:
        """Seal the secrets of inactive keys again; return how many there were."""
        if count := await reseal_all(self._replica.machine.store, self.ring, self._apply):
            log.info("keys: sealed %d secrets with key %s", count, self.ring.active_id)
        return count

    async def current_state(self) -> KeyState:
        """Return the state to base a change on."""
        await self._replica.reads.barrier("consistent")
        return self.state

    async def write(self, state: KeyState, **changes: Any) -> None:
        """Store a changed state with a fresh escrow, unless it was changed meanwhile. Raises Refused, SealError."""
        state = replace(state, **{"active": key_id(self.ring.active), **changes})
        if state.recovery_key:
            data = self.ring.keys[state.active] + self.ring.to_bytes()
            keys = split_keys(data)
            escrow = b"".join(Encryption(state.recovery_key).encrypt(keys.values()))
            join_key = b"".join(Encryption(state.recovery_key).encrypt([self._join_key])) if self._join_key else b""
            state = replace(state, escrow=escrow, escrowed=tuple(keys), join_key_escrow=join_key)
        if not (await self._apply(SetKeyState(state, state.modify_index))).unwrap():
            raise Refused("the cluster's keys were changed concurrently: try again", reason=CONFLICT, http_status=409)

    async def _tell_all(self, request: ChangeServerKeys) -> list[ServerKeys]:
        servers = await self.ask_servers(request)
        if down := [name for name, keys in servers.items() if keys is None]:
            raise Refused(
                f"the key ring can change only while every server is up and can write its cluster.key, but not "
                f"{', '.join(down)}: start or repair it, or remove it with `lictor operator raft remove-peer`",
                reason=SERVERS_DOWN,
                http_status=409,
            )
        return [keys for keys in servers.values() if keys is not None]

    async def _distribute(self, keys: bytes) -> None:
        if len(split_keys(data := self.ring.to_bytes(keys))) > KEYS_MAX:
            raise Refused(f"the key ring is limited to {KEYS_MAX} keys: run `lictor operator keys retire` first")
        await self._tell_all(ChangeServerKeys())  # so that a server that is down leaves no unused key on the others
        await self._tell_all(ChangeServerKeys(data))

    async def rotate(self, request: RotateKey) -> str:
        """Create and activate a key. Raises Refused."""
        async with self._lock:
            state = await self.current_state()
            if request.request_id and request.request_id == state.rotation_id:
                return state.active
            if state is NO_STATE:  # from now on, the order of a file does not decide which key is active
                await self.write(state)
                state = self.state
            key = os.urandom(KEY_BYTES)
            await self._distribute(key)
            at = utc_now().isoformat(timespec="seconds")
            await self.write(state, active=key_id(key), rotation_id=request.request_id, rotated_at=at)
        log.warning("keys: key %s is now active; join tokens that are not stored have stopped working", key_id(key))
        return key_id(key)

    async def import_keys(self, request: ImportKeys) -> None:
        """Add keys that only decrypt. Raises BadRequest, Refused."""
        if not request.keys or len(request.keys) % KEY_BYTES:
            raise BadRequest(f"this is not the content of a cluster.key file, which has {KEY_BYTES} bytes per key")
        async with self._lock:
            state = await self.current_state()
            await self._distribute(request.keys)
            await self.write(state)

    async def retire(self, request: RetireKeys) -> list[str]:
        """Delete the inactive keys, once nothing is sealed with them. Raises Refused."""
        async with self._lock:
            state = await self.current_state()
            servers = await self._tell_all(ChangeServerKeys())
            active_id = key_id(self.ring.active)
            inactive = sorted({id for keys in servers for id in keys["IDs"]} - {active_id})
            if not inactive:
                return []
            if state.rotated_at:
                age_s = (utc_now() - datetime.fromisoformat(state.rotated_at)).total_seconds()
                await asyncio.sleep(min(SETTLE_S, SETTLE_S - age_s))
            if any(keys["Active"] != active_id for keys in await self._tell_all(ChangeServerKeys())):
                raise Refused("a server still seals with an old key: try again", reason=CONFLICT, http_status=409)
            await self.reseal()
            if await self.current_state() != state:  # by a restore, or by another leader
                raise Refused("the keys were changed concurrently: try again", reason=CONFLICT, http_status=409)
            await self._tell_all(ChangeServerKeys(remove=tuple(inactive)))
            await self.write(state)
        log.warning("keys: retired %s", ", ".join(inactive))
        return inactive

    async def set_recovery_key(self, request: SetRecoveryKey) -> None:
        """Set the key to which backups and the ring are encrypted. Raises BadRequest, Refused."""
        try:
            Encryption(request.public)
        except ValueError:
            raise BadRequest("the recovery key is not an X25519 public key") from None
        async with self._lock:
            state = await self.current_state()
            if state.recovery_key == request.public:
                return
            if state.recovery_key and not request.replaces:
                raise Refused(
                    f"this cluster already has a recovery file, with key ID {key_id(state.recovery_key)}: use that "
                    "one, or replace it with `lictor operator keys recovery-file -replace FILE`",
                    reason=CONFLICT,
                    http_status=409,
                )
            await self.write(state, recovery_key=request.public)
        log.warning("keys: backups are now encrypted to recovery key %s", key_id(request.public))
