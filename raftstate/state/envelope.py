"""The envelope in which a command is stored in the log, and the limits on its content."""

from collections.abc import Callable
from functools import cache
from hashlib import blake2b
from typing import Any, Union

import msgspec

from raftstate.errors import RaftError
from raftstate.model.rows.catalog import ServiceInstance
from raftstate.state.commands import (
    Batch,
    BootstrapACL,
    CatalogRegister,
    Command,
    RegisterCheck,
    RegisterService,
    SetCAConfig,
    SetConfigEntry,
    SetExternalCa,
    Txn,
    TxnCheck,
    TxnService,
    UpsertToken,
)
from raftstate.state.families import handlers
from raftstate.state.free_form import TOO_DEEP, is_storable, unstorable_fields
from raftstate.state.request_ids import HASH_BYTES


class MalformedCommand(RaftError, ValueError):
    """The bytes are not a valid envelope; the message says where."""


class Envelope[C: Command](msgspec.Struct, frozen=True, array_like=True):
    """A command with its request ID and proposal time."""

    request_id: str
    """The same for every retry of a write, so that it is applied once. Empty disables deduplication."""
    at: str
    """When the command was proposed, in RFC 3339 with an offset. The state machine has no other clock."""
    command: C
    actor: str = ""
    """Who caused the write, for the audit log. It does not affect the state."""


_WITH_ACTOR = 0x94
"""The MessagePack header of an array of four elements."""

_encoder = msgspec.msgpack.Encoder()


@cache
def _decoder() -> msgspec.msgpack.Decoder[Envelope[Command]]:
    return msgspec.msgpack.Decoder(Envelope[any_command()])  # type: ignore[misc]


def any_command() -> Any:
    """Return the union of all command types, for msgspec to decode."""
    return Union[tuple(handlers())]  # noqa: UP007 - built at run time


def encode_envelope(envelope: Envelope[Any]) -> bytes:
    """Return the bytes that go into the log. Raises OverflowError for integers beyond 64 bits."""
    return _encoder.encode(envelope if envelope.actor else (envelope.request_id, envelope.at, envelope.command))


def command_fingerprint(data: bytes, envelope: Envelope[Any]) -> bytes:
    """Return the fingerprint of an encoded envelope's command, without its request id, time and actor."""
    start = 1 + _text_bytes(envelope.request_id) + _text_bytes(envelope.at)
    end = -_text_bytes(envelope.actor) if data[0] == _WITH_ACTOR else None
    # Copying a short slice is cheaper than creating a view.
    command = data[start:end] if len(data) < _COPY_BYTES_MAX else memoryview(data)[start:end]
    return blake2b(command, digest_size=HASH_BYTES).digest()


_COPY_BYTES_MAX = 4096


def _text_bytes(text: str) -> int:
    """Return the encoded size of a string in MessagePack."""
    size = len(text) if text.isascii() else len(text.encode())
    return size + (1 if size < 32 else 2 if size < 256 else 3 if size < 65536 else 5)


def decode_envelope(data: bytes) -> Envelope[Command]:
    """Decode the output of `encode_envelope`. Raises MalformedCommand."""
    try:
        envelope = _decoder().decode(data)
    except RecursionError:
        raise MalformedCommand(_TOO_DEEP) from None
    except (TypeError, OverflowError, ValueError) as error:
        raise MalformedCommand(f"not a command: {error}") from None
    _check_free_form(envelope.command)
    return envelope


_TOO_DEEP = f"a free-form value {TOO_DEEP}"


def _check_free_form(command: Any) -> None:
    """Reject free-form values that are nested too deeply or cannot be represented in JSON."""
    check = _FREE_FORM.get(type(command))
    if check is not None:
        check(command)


def _check_registration(command: CatalogRegister) -> None:
    if command.service is not None:
        _check_service(command.service)
    for check in command.checks:
        _require_json(check.definition)


def _check_txn(command: Txn) -> None:
    for op in command.ops:
        _check_free_form(op)


def _check_batch(command: Batch) -> None:
    for change in command.changes:
        _check_free_form(change.command)


def _check_service(service: ServiceInstance) -> None:
    if any(unstorable_fields(service)):
        raise MalformedCommand(_TOO_DEEP)


def _require_json(value: Any) -> None:
    if not is_storable(value):
        raise MalformedCommand(_TOO_DEEP)


_FREE_FORM: dict[type, Callable[[Any], None]] = {
    RegisterService: lambda command: _check_service(command.service),
    TxnService: lambda command: _check_service(command.service),
    RegisterCheck: lambda command: _require_json(command.check.definition),
    TxnCheck: lambda command: _require_json(command.check.definition),
    CatalogRegister: _check_registration,
    Txn: _check_txn,
    SetCAConfig: lambda command: _require_json(command.config),
    SetExternalCa: lambda command: _require_json(command.state.vault),
    SetConfigEntry: lambda command: _require_json(command.entry),
    UpsertToken: lambda command: _require_json(command.token.document),
    BootstrapACL: lambda command: _require_json(command.token.document),
    Batch: _check_batch,
}
"""The validator for each type of command that has free-form values."""
