"""Forwards a secondary's writes of global objects to the primary, and waits until they have replicated back."""

import msgspec

from node.backend.acl.host_tokens import is_server_token
from node.backend.protocol.callers import Caller, without_token
from node.backend.protocol.wire import ApplyReply, decode, encode
from node.errors import BadRequest, Busy, NodeError, NoLeader, Refused, UnknownOutcome
from node.multicluster.replication import global_writes
from node.multicluster.replication.links import Links
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.messages import WRITE, WriteReply, WriteRequest
from node.multicluster.replication.sealing import Sealing
from raftstate.model.rows.replication import ReplicationState
from raftstate.state import commands as c
from raftstate.state.request_ids import split_digest

PRIMARY_UNAVAILABLE = "primary-unavailable"
"""The reason code of a write that was not applied, because the primary cannot be used."""
START_TIMEOUT_S = 3.0
"""How long a write waits for replication from a new primary to start."""
REPLICATION_TIMEOUT_S = 5.0


class WriteForwarder:
    """Runs on the server that receives a write, which need not be the leader."""

    def __init__(self, local: LocalDatacenter, links: Links, sealing: Sealing) -> None:
        self._local = local
        self._links = links
        self._sealing = sealing

    def may_forward(self, command_name: str) -> bool:
        """Whether commands of this name must be offered to `forward`."""
        return command_name in global_writes.TAGS and self._local.state.is_secondary

    async def forward(
        self, encoded: msgspec.Raw, request_id: str, token: str, timeout_s: float, caller: Caller | None = None
    ) -> ApplyReply | None:
        """Apply a command in the primary; return None if it belongs in this datacenter. Raises NodeError."""
        local = self._local
        command = global_writes.decode_write(encoded)
        await local.catch_up()
        if not global_writes.is_global_write(local.store, command):
            return None
        if split_digest(request_id)[0] in local.store.requests.rows:
            return None  # the state machine returns the earlier outcome, or rejects the reuse of the ID
        global_writes.require_no_local_token(local.store, command)
        await local.wait_until(lambda state: not state.is_secondary or _has_started(state), START_TIMEOUT_S)
        state = local.state
        if not state.is_secondary:
            return None
        primary = state.primary.datacenter
        if isinstance(command, c.BootstrapACL):
            raise Refused(
                f"Permission denied: this datacenter replicates its ACLs from the primary datacenter {primary}: run "
                "the bootstrap there",
                http_status=403,
            )
        if primary not in self._links.datacenters():
            raise _not_written(primary, ", and is not federated with this one")
        if not _has_started(state):
            raise _not_written(primary, ", and replication from it is blocked, failing or has not started yet")
        command = global_writes.with_resolved_instances(local.store, command)
        fingerprints = global_writes.fingerprints_of(local.store, command)
        unsealed = encode(global_writes.map_changes(command, self._sealing.unseal))
        request = WriteRequest(
            unsealed,
            request_id,
            token,
            state.source_cluster,
            fingerprints,
            without_token(caller),
            is_server_token(local.store, token),
        )
        reply = await self._send(primary, request, timeout_s)

        def is_visible(now: ReplicationState) -> bool:
            return now.source_cluster != state.source_cluster or now.source_index >= reply.visible_at

        if not await local.wait_until(is_visible, REPLICATION_TIMEOUT_S):
            raise Refused(
                f"the primary datacenter {primary} has applied this write, but it has not replicated to this "
                "datacenter yet: see `lictor operator federation status`",
                reason="not-replicated",
                http_status=504,
            )
        return ApplyReply(local.backend.replica.applied_index, reply.value, reply.refusal)

    async def _send(self, primary: str, request: WriteRequest, timeout_s: float) -> WriteReply:
        """Send a write to the primary. Errors are made non-retryable, because another local server would fail too."""
        try:
            connection = await self._links.connect(primary)
        except NodeError as error:
            raise _unavailable(primary, str(error)) from None
        try:
            return decode(await connection.call(WRITE, encode(request), timeout_s), WriteReply)
        except Refused, BadRequest:
            raise
        except (NoLeader, Busy) as error:
            raise _unavailable(primary, str(error)) from None
        except NodeError as error:
            raise Refused(
                f"the primary datacenter {primary} did not confirm this write ({error}), so its outcome is unknown: "
                "read the object back, or retry with the same request id",
                reason=UnknownOutcome.reason,
                http_status=UnknownOutcome.http_status,
            ) from None


def _has_started(state: ReplicationState) -> bool:
    return bool(state.source_cluster) and not state.is_switching


def _unavailable(primary: str, why: str) -> Refused:
    return _not_written(primary, f" and is unavailable ({why})")


def _not_written(primary: str, detail: str) -> Refused:
    return Refused(
        f"nothing was written, because the primary datacenter {primary} stores this object{detail}: "
        "see `lictor status`",
        reason=PRIMARY_UNAVAILABLE,
        http_status=503,
    )
