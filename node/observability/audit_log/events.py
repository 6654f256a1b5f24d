"""Records what happens on a server outside the Raft log: refusals, logins, secret reads, snapshots and operations."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.protocol import audit_log_rpcs as types
from node.backend.protocol import wire
from node.backend.protocol.audit_log_rpcs import DENIED, FAILED, OK, Record, ReportRefusals, bounded
from node.backend.protocol.callers import UNKNOWN, Caller, current_caller, from_agent
from node.backend.protocol.declarations import RPCS, Callers, spec_of
from node.backend.protocol.operator_rpcs import Login, LoginCallback, OpenKeys, OpenSecrets
from node.backend.protocol.wire import OperatorRequest
from node.errors import BadRequest, NodeError, Refused
from node.observability.audit_log.actors import Actors
from node.observability.audit_log.objects import named, targets
from node.observability.audit_log.redaction import public_text
from node.observability.audit_log.refusals import PER_CLIENT_MAX, SourceLimit
from node.observability.audit_log.token_secrets import secrets_in, without_secrets
from raftstate.acl import WRITE
from raftstate.clock import utc_now
from raftstate.model.rows.cluster_keys import query_secret_name

PER_NODE_MAX = 600
NAMES_MAX = 20
TEXT_CHARS_MAX = 500
TOKEN_CHECKS = 20
TOKEN_CHECK_INTERVAL_S = 0.05
_TYPES = {
    Login.spec.name: types.LOGIN,
    LoginCallback.spec.name: types.LOGIN,
    OpenSecrets.spec.name: types.SECRET_READ,
    OpenKeys.spec.name: types.SECRET_READ,
}
ROUTINE_RPCS = frozenset({
    "state.rows", "level.known", "node_ca.status", "replication.leader_status", "mesh.tap", "raft.standing",
    "keys.server", "history.coverage", "history.copy",
})  # fmt: skip
"""The RPCs that need a write permission but are not operations. Any other such RPC is recorded."""
_PUBLIC_PARAMS = ("id", "address", "name", "node", "role", "method", "gateway", "datacenter")


def _text(text: str) -> str:
    text = text[: 4 * TEXT_CHARS_MAX].encode(errors="replace").decode()  # a claim may have a lone surrogate
    return public_text(text, lambda _: "…")[:TEXT_CHARS_MAX]


def numbered(record: Record, last_index: int) -> Record:
    """Give an event the next number."""
    record.index = last_index + 1
    return record


class _Event(msgspec.Struct, frozen=True):
    """The fields of a `Record` that depend on what has happened."""

    type: str
    action: str = ""
    outcome: str = OK
    reason: str = ""
    objects: tuple[str, ...] = ()
    details: dict[str, Any] = {}
    omitted: int = 0
    time: datetime | None = None
    """Set if another node has reported it. All other events happen now."""


class Events:
    """One server's events. ``put`` queues a record; it is None if the audit log is off."""

    def __init__(self, actors: Actors, put: Callable[[Record], None] | None) -> None:
        self.actors = actors
        self._put = put
        self._by_client = SourceLimit(PER_CLIENT_MAX)
        self._by_node = SourceLimit(PER_NODE_MAX)
        self._key_reads = SourceLimit(PER_NODE_MAX)

    def _record(self, caller: Caller | None, event: _Event) -> None:
        if self._put is None:
            return
        record = Record(
            index=0,
            time=(event.time or utc_now()).isoformat(),
            type=event.type,
            actor=self.actors.actor(caller),
            action=event.action,
            outcome=event.outcome,
            objects=event.objects,
            reason=event.reason,
            details=event.details,
            omitted=event.omitted,
        )
        self._put(without_secrets(record, secrets_in(self.actors.store(), record)))

    def _record_error(self, caller: Caller | None, event: _Event, error: NodeError) -> None:
        """Record an error by its code, because its message may quote a secret."""
        source = caller or Caller(UNKNOWN)
        if (
            self._put
            and self._by_client.admit(source, error.reason)
            and self._by_node.admit(Caller(UNKNOWN, source.node))
        ):
            outcome = DENIED if error.http_status == 403 else FAILED
            self._record(caller, replace(event, outcome=outcome, reason=error.reason))

    def record_omitted(self) -> None:
        """Record how many refusals and key reads were over the limits in the last minute."""
        for limit in (self._by_client, self._by_node):
            for source, count in limit.expire().items():
                self._record(source, _Event(types.REFUSAL, outcome=DENIED, omitted=count))
        for source, count in self._key_reads.expire().items():
            self._record(source, _Event(types.SECRET_READ, omitted=count))

    async def reported(self, request: ReportRefusals) -> None:
        """Record the HTTP requests that a node has denied. Its limit holds whatever addresses it reports."""
        for item in request.refusals if self._put is not None else ():
            caller = from_agent(item.caller, request.node or item.caller.node, item.caller.token)
            if item.caller.origin == UNKNOWN:  # a count for several tokens
                caller = Caller(UNKNOWN, caller.node, caller.address)
            if self._by_node.admit(Caller(UNKNOWN, caller.node)):
                event = _Event(
                    types.REFUSAL,
                    _text(item.action),
                    DENIED,
                    reason=_text(item.reason),
                    objects=self._named(item.objects),
                    omitted=item.omitted,
                    time=datetime.fromtimestamp(item.time_s, UTC),
                )
                self._record(caller, event)

    async def keys_read(self, request: types.ReportKeyReads) -> None:
        """Record who has received the keys of leaf certificates from a node."""
        if self._put is None:
            return
        await self._wait_for_tokens([item.caller for item in request.reads])
        source = Caller(UNKNOWN, request.node)
        for item in request.reads:
            caller = from_agent(item.caller, request.node or item.caller.node, item.caller.token)
            source = Caller(UNKNOWN, caller.node)
            if self._key_reads.admit(source):
                event = _Event(
                    types.SECRET_READ,
                    _text(item.action),
                    time=datetime.fromtimestamp(item.time_s, UTC),
                    objects=(f"leaf/{_text(item.service)}",),
                    details={"SerialNumber": _text(item.serial_number)} if item.serial_number else {},
                )
                self._record(caller, event)
        if request.omitted and self._key_reads.admit(source):
            self._record(source, _Event(types.SECRET_READ, omitted=request.omitted))

    async def _wait_for_tokens(self, callers: list[Caller]) -> None:
        """An agent can learn of a new token from the leader before this server has applied it."""
        for _ in range(TOKEN_CHECKS):
            if all(map(self.actors.knows, callers)):
                return
            await asyncio.sleep(TOKEN_CHECK_INTERVAL_S)

    def _named(self, objects: tuple[str, ...]) -> tuple[str, ...]:
        return bounded(_text(named(self.actors.store(), id)) for id in bounded(objects))

    @contextmanager
    def authorizing(self, caller: Caller | None, action: str) -> Iterator[None]:
        """Record a refusal that the block raises."""
        try:
            yield
        except Refused as error:
            self.record_refusal(caller, action, error)
            raise

    def record_refusal(
        self, caller: Caller | None, action: str, error: Refused, command: Callable[[], Any] = lambda: None
    ) -> None:
        """Record a refusal of another node's RPC. For a write, ``command`` decodes it, or raises BadRequest."""
        objects: tuple[str, ...] = ()
        with suppress(BadRequest):
            objects = self._named(targets(command()))
        self._record_error(caller, _Event(types.REFUSAL, action[:TEXT_CHARS_MAX], objects=objects), error)

    async def run_rpc(self, request: OperatorRequest, run: Callable[[OperatorRequest], Awaitable[bytes]]) -> bytes:
        """Run an operator RPC. The first server that receives it records it, if it is of a kind that is recorded."""
        if self._put is None or request.forwarded or not (type := _type_of(request)):
            return await run(request)
        params = ((name, request.params.get(name)) for name in _PUBLIC_PARAMS)
        details: dict[str, Any] = {
            name.title(): _text(value) for name, value in params if value and isinstance(value, str)
        }
        event = _Event(type, request.rpc_name, details=details)
        try:
            result = await run(request)
        except NodeError as error:
            self._record_error(request.caller, event, error)
            raise
        if type == types.OPERATION:
            self._record(request.caller, event)
        elif type == types.SECRET_READ and (names := sorted(msgspec.msgpack.decode(result))):
            details = details | {"Secrets": [_secret_name(name) for name in names[:NAMES_MAX]]}
            self._record(request.caller, replace(event, details=details, omitted=len(names[NAMES_MAX:])))
        return result

    def logged_in(self, method: str, accessor_id: str, claims: Mapping[str, str]) -> None:
        """Record who has got a token. ``claims``: those that the auth method maps."""
        details = {"Method": method, "Claims": {name: _text(value) for name, value in claims.items() if value}}
        event = _Event(types.LOGIN, Login.spec.name, objects=(f"token/{accessor_id}",), details=details)
        self._record(current_caller(), event)

    def snapshot_saved(self, caller: Caller | None) -> None:
        """Record the download of a snapshot."""
        self._record(caller, _Event(types.SNAPSHOT, wire.SNAPSHOT_SAVE))

    def restore_note(self, caller: Caller | None) -> bytes:
        """On the leader: return a restore's time and actor for the Raft log, from which every server records it."""
        return msgspec.json.encode((utc_now().isoformat(), self.actors.for_log(caller)))

    @contextmanager
    def restoring(self, caller: Caller | None) -> Iterator[None]:
        """Record a restore and its outcome."""
        actor = self.actors.actor(caller) if self._put is not None else None  # the restore may delete the token
        try:
            yield
        except NodeError as error:
            self._record_error(caller, _Event(types.SNAPSHOT, wire.SNAPSHOT_RESTORE), error)
            raise
        if self._put is not None:
            self._put(Record(0, utc_now().isoformat(), types.SNAPSHOT, actor, wire.SNAPSHOT_RESTORE, OK))


def _secret_name(name: str) -> str:
    """Shorten the ID of a prepared query, which is a secret itself."""
    prefix = query_secret_name("")
    return name[: len(prefix) + 8] if name.startswith(prefix) else name


def _type_of(request: OperatorRequest) -> str:
    if (name := request.rpc_name) in _TYPES or name in ROUTINE_RPCS:
        return _TYPES.get(name, "")
    spec = spec_of(name, request.params)
    need = spec.permission if name in RPCS and spec.callers is not Callers.NOBODY else None
    return types.OPERATION if need is not None and need.access == WRITE else ""
