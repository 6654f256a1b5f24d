"""Serialization of model types: JSON with Consul's names, and MessagePack for RPC, the journal and snapshots.

Field names are snake_case in Python and use Consul's spelling on the wire (``service_id`` <-> ``ServiceID``).
Decoding turns network input into typed values, and raises :class:`msgspec.ValidationError` naming the invalid field.
"""

import operator
from functools import cache
from typing import Any, TypeForm

import msgspec

_UPPER = {
    "id": "ID", "ttl": "TTL", "ns": "NS", "ca": "CA", "pem": "PEM", "uri": "URI", "tls": "TLS",
    "http": "HTTP", "tcp": "TCP", "udp": "UDP", "grpc": "GRPC", "dns": "DNS", "h2ping": "H2PING",
}  # fmt: skip


def consul_name(field: str) -> str:
    """Return Consul's spelling of a snake_case field name: ``check_id`` -> ``CheckID``."""
    return "".join(_UPPER.get(part) or part[:1].upper() + part[1:] for part in field.split("_"))


class Wire(msgspec.Struct, frozen=True, rename=consul_name):
    """Base of all model types: immutable, with Consul's field names on the wire."""


class Row(Wire, frozen=True, kw_only=True):
    """A stored row, with the log indexes of its creation and last change."""

    create_index: int = 0
    modify_index: int = 0


def from_fields_of[T](kind: type[T], row: Any, **overrides: Any) -> T:
    """Build a ``kind`` from the same-named fields of ``row``, replacing those that ``overrides`` names.

    A field that is in neither gets its default.
    """
    types: Any = kind, type(row)
    names, values = _shared_fields(types, tuple(overrides))
    overrides.update(zip(names, values(row), strict=True))
    return kind(**overrides)


@cache
def _shared_fields(types: Any, overrides: tuple[str, ...]) -> tuple[tuple[str, ...], Any]:
    """Return the fields that both types have, except ``overrides``, and a getter for their values."""
    kind, source = types
    names = tuple(
        name for name in kind.__struct_fields__ if name in source.__struct_fields__ and name not in overrides
    )
    return names, operator.attrgetter(*names) if len(names) > 1 else lambda row: [
        getattr(row, item) for item in names
    ]


def _plain_text(value: object) -> str:
    """Convert a subclass of ``str``, which msgspec does not encode."""
    if isinstance(value, str):
        return str(value)
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


_json_encoder = msgspec.json.Encoder(enc_hook=_plain_text)
_msgpack_encoder = msgspec.msgpack.Encoder()


def to_json(value: Any) -> bytes:
    """Encode a model value (or a container of them) as Consul-shaped JSON."""
    return _json_encoder.encode(value)


def from_json_or[T, D](data: bytes | str | None, kind: TypeForm[T], default: D) -> T | D:
    """Decode JSON into ``kind``. Return ``default`` if there is none, or if it is malformed."""
    try:
        return msgspec.json.decode(data, type=kind) if data else default
    except ValueError, RecursionError:
        return default


def to_msgpack(value: Any) -> bytes:
    """Encode a model value as MessagePack; the same value always gives the same bytes."""
    return _msgpack_encoder.encode(value)


def from_msgpack[T](data: bytes, kind: TypeForm[T]) -> T:
    """Decode MessagePack into ``kind``. Raises :class:`msgspec.ValidationError` naming the field."""
    return msgspec.msgpack.decode(data, type=kind)
