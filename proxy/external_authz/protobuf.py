"""The part of the Protocol Buffers encoding that checks need. Pure.

Envoy's generated messages are an optional dependency, and too large to load into every sidecar.
Source: https://protobuf.dev/programming-guides/encoding/
"""

_VARINT = 0
_LENGTH_DELIMITED = 2
_FIXED_SIZES = {1: 8, 5: 4}
_VARINT_BYTES_MAX = 10


def encode(number: int, value: int | bytes) -> bytes:
    """Encode one field: an integer, or a string or a nested message."""
    if isinstance(value, int):
        return _varint(number << 3 | _VARINT) + _varint(value % 2**64)
    return _varint(number << 3 | _LENGTH_DELIMITED) + _varint(len(value)) + value


def _varint(value: int) -> bytes:
    octets = bytearray()
    while value > 0x7F:
        octets.append(value & 0x7F | 0x80)
        value >>= 7
    octets.append(value)
    return bytes(octets)


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the integer at an offset, and the offset after it."""
    value = 0
    for position, octet in enumerate(data[at : at + _VARINT_BYTES_MAX]):
        value |= (octet & 0x7F) << 7 * position
        if octet < 0x80:
            return value, at + position + 1
    raise ValueError("an integer is truncated")


class Message:
    """A decoded message. The constructor and the methods raise ValueError if it is malformed."""

    def __init__(self, data: bytes) -> None:
        self._fields: dict[int, list[int | bytes]] = {}
        at = 0
        while at < len(data):
            at = self._read_field(data, at)

    def _read_field(self, data: bytes, at: int) -> int:
        tag, at = _read_varint(data, at)
        number, wire_type = divmod(tag, 8)
        if not number or wire_type not in (_VARINT, _LENGTH_DELIMITED, *_FIXED_SIZES):
            raise ValueError("a field has an invalid tag")
        values = self._fields.setdefault(number, [])
        if wire_type == _VARINT:
            value, at = _read_varint(data, at)
            values.append(value)
            return at
        if wire_type == _LENGTH_DELIMITED:
            size, at = _read_varint(data, at)
        else:
            size = _FIXED_SIZES[wire_type]
        if at + size > len(data):
            raise ValueError("a field is truncated")
        values.append(data[at : at + size])
        return at + size

    def has(self, number: int) -> bool:
        """Whether a field is present."""
        return number in self._fields

    def integer(self, number: int) -> int:
        """Return an integer, an enum or a boolean; 0 if it is absent."""
        value = self._fields.get(number, [0])[-1]
        if not isinstance(value, int):
            raise ValueError(f"field {number} is not an integer")
        return value

    def strings(self, number: int) -> list[bytes]:
        """Return a repeated string."""
        values = self._fields.get(number, [])
        strings = [value for value in values if isinstance(value, bytes)]
        if len(strings) < len(values):
            raise ValueError(f"field {number} is not a string or a message")
        return strings

    def string(self, number: int) -> bytes:
        """Return a string; empty if it is absent."""
        return self.strings(number)[-1] if self.has(number) else b""

    def messages(self, number: int) -> list[Message]:
        """Return a repeated message."""
        return [Message(data) for data in self.strings(number)]

    def message(self, number: int) -> Message:
        """Return a nested message; empty if it is absent."""
        return Message(b"".join(self.strings(number)))
