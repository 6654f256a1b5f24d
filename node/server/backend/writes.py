"""A server's writes: replicated by its own replica if it is the leader, otherwise forwarded to the leader."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from node.backend.acl.tokens import caller_token
from node.backend.interface import APPLY_TIMEOUT_S, Applied, OnApplied
from node.backend.protocol import wire
from node.backend.protocol.callers import Caller
from node.backend.protocol.wire import ApplyReply, ApplyRequest, decode, encode
from node.backend.state_reads.replies import as_applied
from node.errors import BadRequest, NodeError
from node.observability.audit_log.actors import Actors
from node.server.backend.admission import Admission, needs_admission
from node.server.backend.leader_route import LeaderRoute, translate
from node.server.backend.logged_trees import LoggedTrees, may_read_trees
from node.tasks import Tasks
from raftstate.clock import utc_now
from raftstate.errors import RaftError
from raftstate.metrics import timing
from raftstate.model.wire import to_msgpack
from raftstate.state.commands import CatalogRegister, KVSet, ReplicateObjects, Reseal, SessionRenew, SetKeyState
from raftstate.state.envelope import ACTOR_LEVEL, Envelope, encode_envelope
from raftstate.state.refusal import Refused
from raftstate.state.request_ids import DIGEST_LEVEL, digest_of_request, split_digest, with_digest

if TYPE_CHECKING:
    from node.backend.rpc.client import ClientConnection
    from node.multicluster.replication.forwarding import WriteForwarder
    from node.server.backend.feature_level import FeatureLevel
    from raftstate.replica.replica import Replica
    from raftstate.state.commands import Command

T = TypeVar("T")
_IMMUTABLE_TYPES = (bool, int, str, type(None))
_NON_ACL_COMMANDS = frozenset((KVSet, CatalogRegister))
"""Frequent commands that do not change what tokens permit."""


class _RawEnvelope(msgspec.Struct, frozen=True, array_like=True):
    """`raftstate.state.envelope.Envelope` with the command still encoded, as it was received."""

    request_id: str
    at: str
    command: msgspec.Raw


class _RawEnvelopeWithActor(_RawEnvelope, frozen=True):
    actor: str = ""


_CONSUL_METRIC_NAMES = {
    "consul.kvs.apply": ("KVSet", "KVDelete", "KVDeleteTree", "KVCas", "KVLock", "KVUnlock"),
    "consul.txn.apply": ("Txn",),
    "consul.catalog.register": ("CatalogRegister", "RegisterNode", "RegisterService", "RegisterCheck"),
    "consul.catalog.deregister": ("DeregisterNode", "DeregisterService", "DeregisterCheck"),
    "consul.session.apply": ("SessionCreate", "SessionDestroy"),
    "consul.session.renew": ("SessionRenew",),
    "consul.intention.apply": ("UpsertIntention", "DeleteIntention"),
    "consul.config_entry.apply": ("SetConfigEntry", "DeleteConfigEntry"),
    "consul.acl.apply": (
        "BootstrapACL", "UpsertToken", "DeleteToken", "UpsertPolicy", "DeletePolicy", "UpsertRole", "DeleteRole",
        "UpsertAuthMethod", "DeleteAuthMethod", "UpsertBindingRule", "DeleteBindingRule",
    ),
}  # fmt: skip
_WRITES = timing(
    "lictor_write_seconds",
    "Time for the leader to replicate and apply a write, by command.",
    "command",
    consul={command: name for name, commands in _CONSUL_METRIC_NAMES.items() for command in commands},
)


def _name(command: Command | msgspec.Raw) -> str:
    return wire.command_name(command) if isinstance(command, msgspec.Raw) else command.tag()


def _copy_outcome(reply: ApplyReply) -> Applied:
    """Return the outcome with a copy of its value, because the state's own objects must not be modified."""
    return as_applied(reply if isinstance(reply.value, _IMMUTABLE_TYPES) else decode(encode(reply), ApplyReply))


async def _forward(request: ApplyRequest, leader: ClientConnection, remaining_s: float) -> bytes:
    body = encode(ApplyRequest(request.request_id, request.command, True, caller=request.caller))
    return await leader.call(wire.APPLY, body, remaining_s)


class ServerWrites:
    """The writes that a server makes for itself and for others. Each is applied once, however often it is retried."""

    def __init__(
        self,
        replica: Replica,
        route: LeaderRoute,
        level: FeatureLevel,
        admission: Admission,
        actors: Actors,
        *,
        forwarder_for: Callable[[str], WriteForwarder | None],
        on_session_renewed: Callable[[Any], None],
        is_session_live: Callable[[str], bool] = lambda session: False,
    ) -> None:
        """``forwarder_for`` returns the forwarder of a secondary, for commands that may write global objects.

        ``is_session_live``: whether this leader tracks a session's TTL, and has not decided to invalidate it.
        """
        self._is_session_live = is_session_live
        self._replica = replica
        self._route = route
        self._level = level
        self._admission = admission
        self._actors = actors
        self._trees = LoggedTrees()
        self._forwarder_for = forwarder_for
        self._on_session_renewed = on_session_renewed
        self.newest_index = 0
        """The highest index of this server's own writes."""
        self.newest_grant_index = 0
        """The highest index of this server's own writes that may have changed a token's permissions."""
        self._tasks = Tasks("writes")
        self._loop = asyncio.get_running_loop()
        self._tick = (-1.0, "")
        # Request IDs for this process's own writes. The prefix is unique and cannot be guessed.
        self._id_prefix = secrets.token_hex(12)
        self._count = itertools.count()

    async def apply(
        self, command: Command, *, request_id: str | None = None, timeout_s: float = APPLY_TIMEOUT_S
    ) -> Applied:
        """See Backend.apply."""
        await self._require_level(command)
        if request_id and self._level.current < DIGEST_LEVEL:
            request_id, _ = split_digest(request_id)
        caller = self._actors.of_task(command.tag())
        return await self._apply(command, caller, request_id or self._new_request_id(), timeout_s)

    async def _apply(
        self, command: Command, caller: Caller | None, request_id: str, timeout_s: float, *, maybe_sent: bool = False
    ) -> Applied:
        try:
            raw = msgspec.Raw(to_msgpack(command))
        except (TypeError, OverflowError) as error:
            raise BadRequest(f"the command cannot be encoded: {error}") from None
        request = ApplyRequest(request_id, raw, caller=caller)
        if (reply := await self._apply_in_primary(request, timeout_s)) is not None:
            self._record_index(command, reply.index)
            return as_applied(reply)

        async def run_locally(remaining_s: float) -> Applied:
            return _copy_outcome(await self._apply_locally(request, remaining_s))

        async def forward(leader: ClientConnection, remaining_s: float) -> Applied:
            return as_applied(decode(await _forward(request, leader, remaining_s), ApplyReply))

        applied = await self._route.run(run_locally, forward, timeout_s=timeout_s, write=True, maybe_sent=maybe_sent)
        self._record_index(command, applied.index)
        return applied

    async def _apply_in_primary(self, request: ApplyRequest, timeout_s: float) -> ApplyReply | None:
        """Apply a command in the primary datacenter, if it belongs there and this is a secondary."""
        if request.forwarded or (forwarder := self._forwarder_for(_name(request.command))) is None:
            return None
        request_id = request.request_id or self._new_request_id()
        token = request.token or caller_token.get()
        return await forwarder.forward(request.command, request_id, token, timeout_s, request.caller)

    def _needs_task(self, command: Command | msgspec.Raw) -> bool:
        """Whether a write must wait for something before it can be proposed."""
        name = _name(command)
        if self._level.missing_level(command) or needs_admission(name):
            return True
        return self._forwarder_for(name) is not None

    def _record_index(self, command: Command, index: int) -> None:
        if index > self.newest_index:
            self.newest_index = index
        if type(command) not in _NON_ACL_COMMANDS:
            self.newest_grant_index = max(self.newest_grant_index, index)

    async def _require_level(self, command: Command | msgspec.Raw) -> None:
        if (unmet := self._level.missing_level(command)) is not None:
            await self._level.require(unmet)

    def submit(self, command: Command, on_applied: OnApplied, caller: Caller | None = None) -> bool:
        """See Submitting.submit. A failed first attempt is retried as in `apply`, with the same request ID."""
        if self._needs_task(command):
            return False  # `apply` asks the leader to raise the level, or reports why it cannot
        if not self._replica.is_leader:
            return self._submit_to_leader(command, caller, on_applied)
        request_id = self._new_request_id()
        deadline = self._loop.time() + APPLY_TIMEOUT_S

        def on_attempt_done(applied: Any, error: RaftError | None) -> None:
            if error is None:
                outcome = _copy_outcome(self._reply(command, applied, deadline - APPLY_TIMEOUT_S))
                self._record_index(command, outcome.index)
                on_applied(outcome)
            else:
                self._finish_in_background(command, caller, request_id, deadline, on_applied)

        try:
            envelope = Envelope(request_id, self._now(), command, self._actor(caller))
            self._replica.submit(encode_envelope(envelope), on_attempt_done, APPLY_TIMEOUT_S)
        except (TypeError, OverflowError, RaftError):
            return False  # nothing was proposed: `apply` waits and retries, or reports the error
        return True

    def _submit_to_leader(self, command: Command, caller: Caller | None, on_applied: OnApplied) -> bool:
        leader = self._route.current_connection()
        if leader is None:
            return False
        request_id = self._new_request_id()
        deadline = self._loop.time() + APPLY_TIMEOUT_S

        def on_response(response: bytes | NodeError) -> None:
            try:
                if isinstance(response, NodeError):
                    raise response
                outcome = as_applied(decode(response, ApplyReply))
            except NodeError:
                self._finish_in_background(command, caller, request_id, deadline, on_applied)
            else:
                self._record_index(command, outcome.index)
                on_applied(outcome)

        try:
            body = encode(ApplyRequest(request_id, msgspec.Raw(to_msgpack(command)), True, None, caller))
            leader.start_call(wire.APPLY, body, APPLY_TIMEOUT_S, on_response)
        except (TypeError, OverflowError, NodeError):
            return False  # nothing was sent
        return True

    def _finish_in_background(
        self, command: Command, caller: Caller | None, request_id: str, deadline: float, on_applied: OnApplied
    ) -> None:
        attempt = partial(self._apply, command, caller, request_id, maybe_sent=True)
        self._tasks.spawn(self._finish(attempt, deadline, on_applied))

    async def _finish(
        self, attempt: Callable[[float], Awaitable[T]], deadline: float, on_applied: Callable[[T | NodeError], None]
    ) -> None:
        """Retry a write whose first attempt failed."""
        outcome: T | NodeError
        try:
            outcome = await attempt(deadline - self._loop.time())
        except NodeError as error:
            outcome = error
        on_applied(outcome)

    def submit_raw(
        self, request: ApplyRequest, timeout_s: float, on_applied: Callable[[bytes | NodeError], None]
    ) -> bool:
        """Like `submit`, for `apply_raw`: ``on_applied`` gets an encoded ApplyReply.

        Returns False if nothing was started.
        """
        if self._needs_task(request.command) or may_read_trees(request.command):
            return False
        deadline = self._loop.time() + timeout_s

        def on_attempt_done(applied: Any, error: RaftError | None) -> None:
            if error is None:
                on_applied(encode(self._reply(request.command, applied, deadline - timeout_s)))
            elif request.forwarded:
                on_applied(translate(error))  # the server that forwarded it looks for the next leader
            else:
                self._tasks.spawn(
                    self._finish(partial(self.apply_raw, request, maybe_sent=True), deadline, on_applied)
                )

        try:
            if (renewed := self._renew_under_lease(request)) is not None:
                on_applied(encode(renewed))
            else:
                self._replica.submit(self._envelope(request), on_attempt_done, timeout_s)
        except RaftError:
            return False
        return True

    async def apply_raw(self, request: ApplyRequest, timeout_s: float, *, maybe_sent: bool = False) -> bytes:
        """Write a command that is already encoded; return an encoded ApplyReply.

        `maybe_sent`: an earlier attempt may have reached the log.
        """
        await self._require_level(request.command)
        if (reply := await self._apply_in_primary(request, timeout_s)) is not None:
            return encode(reply)

        async def run_locally(remaining_s: float) -> bytes:
            return encode(await self._apply_locally(request, remaining_s))

        async def forward(leader: ClientConnection, remaining_s: float) -> bytes:
            return await _forward(request, leader, remaining_s)

        return await self._route.run(
            run_locally, forward, timeout_s=timeout_s, write=True, forwarded=request.forwarded, maybe_sent=maybe_sent
        )

    async def _apply_locally(self, request: ApplyRequest, remaining_s: float) -> ApplyReply:
        if may_read_trees(request.command) and len(self._replica.members()) > 1:  # one server holds no elections
            async with self._trees.turn(self._replica.machine.store, request.command):
                return await self._replicate(request, remaining_s)
        if not needs_admission(_name(request.command)):
            return self._renew_under_lease(request) or await self._replicate(request, remaining_s)
        deadline = self._loop.time() + remaining_s
        async with self._admission.lock_for(request.command):
            try:
                admitted = await self._admission.admit(request.command)
            except Refused as error:
                refusal = error.refusal
                return ApplyReply(0, None, (refusal.code, refusal.message, refusal.http_status))
            request_id = request.request_id
            if admitted != request.command and self._level.current >= SetKeyState.since_level:
                # After a key rotation, a retry is sealed differently.
                request_id = with_digest(request_id, digest_of_request(bytes(request.command)))
            request = msgspec.structs.replace(request, request_id=request_id, command=admitted)
            return await self._replicate(request, deadline - self._loop.time())

    def _renew_under_lease(self, request: ApplyRequest) -> ApplyReply | None:
        """Renew a live session without the log; return None for anything else. Raises RaftError.

        Only the leader keeps deadlines, and the next one gives each session a full TTL once this lease has ended.
        """
        if _name(request.command) != "SessionRenew" or not self._replica.reads.has_lease():
            return None
        session = self._replica.machine.store.sessions.rows.get(decode(bytes(request.command), SessionRenew).id)
        if session is None or not self._is_session_live(session.id):
            return None
        self._on_session_renewed(session.id)
        _WRITES.labels("SessionRenew").observe(0.0)
        return ApplyReply(session.modify_index, session)

    async def _replicate(self, request: ApplyRequest, remaining_s: float) -> ApplyReply:
        envelope = self._envelope(request)
        started_at = self._loop.time()
        # The limit has already bounded these objects. Rejecting one here would stall replication or a key rotation.
        any_size = _name(request.command) in (ReplicateObjects.tag(), Reseal.tag())
        applied = await self._replica.apply(envelope, remaining_s, any_size=any_size)
        return self._reply(request.command, applied, started_at)

    def _envelope(self, request: ApplyRequest) -> bytes:
        if actor := self._actor(request.caller):
            return encode(_RawEnvelopeWithActor(request.request_id, self._now(), request.command, actor))
        return encode(_RawEnvelope(request.request_id, self._now(), request.command))

    def _actor(self, caller: Caller | None) -> str:
        actor = self._actors.for_log(caller)
        return actor if actor and self._level.has_reached(ACTOR_LEVEL) else ""

    def _reply(self, command: Command | msgspec.Raw, applied: Any, started_at: float) -> ApplyReply:
        name = _name(command)
        _WRITES.labels(name).observe(self._loop.time() - started_at)
        refusal = applied.refusal
        if refusal is not None:
            return ApplyReply(applied.index, applied.value, (refusal.code, refusal.message, refusal.http_status))
        if name == "SessionRenew":
            self._on_session_renewed(applied.value)
        return ApplyReply(applied.index, applied.value)

    def _now(self) -> str:
        """Return the time in RFC 3339 format, cached for each tick of the loop's clock (1 ms with uvloop)."""
        tick = self._loop.time()
        if tick != self._tick[0]:
            self._tick = tick, utc_now().isoformat()
        return self._tick[1]

    def _new_request_id(self) -> str:
        return f"{self._id_prefix}-{next(self._count):x}"
