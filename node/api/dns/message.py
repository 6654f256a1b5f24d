"""DNS replies in wire format, written record by record until the next one does not fit.

Building a message from all records and then truncating it would cost time for every instance of a service. Here the
cost depends only on what is sent. Requests are parsed by dnslib.

Source: RFC 1035 (messages, name compression), RFC 2782 (a SRV target is not compressed).
"""

import struct
from collections.abc import Callable, Iterable
from typing import NamedTuple

from dnslib import CLASS, QTYPE, RCODE, DNSError, DNSRecord

from node.api.dns.edns import Edns

HEADER_BYTES = 12
TCP_MAX = 65535
NAME_BYTES_MAX = 255
LABEL_BYTES_MAX = 63
_POINTERS_END = 0x4000
"""A compression pointer has 14 bits, so names that begin at or after this offset are written in full."""
QUESTION_NAME = b"\xc0\x0c"
"""A pointer to the name of the question, which always begins at byte 12."""

_IN = int(CLASS.IN)
_SRV_KIND = int(QTYPE.SRV)
"""Constants that every record needs; dnslib would look them up each time."""
_HEADER = struct.Struct("!6H")
_RECORD = struct.Struct("!HHIH")
_SRV = struct.Struct("!HHH")


class Address(NamedTuple):
    """An address record's type and data. For a host name, the type is CNAME and the data is in wire format."""

    kind: int
    data: bytes


def wire_name(name: str) -> bytes:
    """Return a domain name as length-prefixed labels. Raises ValueError for a name that DNS cannot carry."""
    wire = bytearray()
    for label in name.rstrip(".").split("."):
        data = label.encode()
        if not 0 < len(data) <= LABEL_BYTES_MAX:
            raise ValueError(f"{name[:80]!r} is not a domain name: a label must have 1 to {LABEL_BYTES_MAX} bytes")
        wire.append(len(data))
        wire += data
    wire.append(0)
    if len(wire) > NAME_BYTES_MAX:
        raise ValueError(f"{name[:80]!r} is too long for a domain name")
    return bytes(wire)


def host_labels(wire: bytes) -> list[bytes]:
    """Return the labels of a name in wire form, without compression."""
    labels = []
    offset = 0
    while length := wire[offset]:
        labels.append(wire[offset + 1 : offset + 1 + length])
        offset += 1 + length
    return labels


def addresses_in(message: bytes) -> list[Address]:
    """Return the addresses among a reply's answers, or an empty list if the reply is malformed."""
    try:
        answers = DNSRecord.parse(message).rr
        return [
            Address(item.rtype, bytes(item.rdata.data)) for item in answers if item.rtype in (QTYPE.A, QTYPE.AAAA)
        ]
    except DNSError, struct.error, ValueError, IndexError, KeyError:
        return []


def character_strings(text: str) -> bytes:
    """Return a TXT record's data: strings of 255 bytes at most."""
    data = text.encode()
    parts = [data[offset : offset + 255] for offset in range(0, len(data), 255)] or [b""]
    return b"".join(bytes((len(part),)) + part for part in parts)


class Reply:
    """The reply to one request, limited to the size that its transport and its sender allow."""

    def __init__(self, request: DNSRecord, *, udp: bool, recursion_available: bool = False) -> None:
        self.rcode: int = RCODE.NOERROR
        self.authoritative = False
        self.truncated = False
        """Whether some answers did not fit."""
        header = request.header
        self._id = int(header.id)
        self._flags = 0x8000 | (int(header.opcode) & 0xF) << 11 | (0x0080 if recursion_available else 0)
        self._flags |= (0x0100 if header.rd else 0) | (0x0010 if header.cd else 0)  # RD and CD are echoed
        self.edns = Edns(request)
        self._question = _question(request)
        limit = self.edns.udp_bytes_max if udp else TCP_MAX
        self._capacity = limit - HEADER_BYTES - len(self._question) - self.edns.size
        self._clear()

    def _clear(self) -> None:
        self._answers = bytearray()
        self._authority = bytearray()
        self._additional = bytearray()
        self._counts = [0, 0, 0]
        self._resolved: set[bytes] = set()
        self._free_bytes = self._capacity

    def rebuilder(self, write: Callable[[], None]) -> Callable[[bytes], bytes]:
        """Return a function that rebuilds this reply for another request ID; ``write`` adds the answers."""

        def rebuild(id: bytes) -> bytes:
            self._clear()
            self.truncated = False
            write()
            return id + self.pack()[2:]

        return rebuild

    @property
    def answer_count(self) -> int:
        """The number of answers."""
        return self._counts[0]

    def answer(self, kind: int, data: bytes, ttl_s: int, owner: bytes = QUESTION_NAME) -> bool:
        """Add an answer. If it does not fit, mark the reply as truncated and return False."""
        record = _record(owner, kind, data, ttl_s)
        if len(record) > self._free_bytes:
            self.truncated = True
            return False
        self._answers += record
        self._counts[0] += 1
        self._free_bytes -= len(record)
        return True

    def answer_service(
        self, weight: int, port: int, target: bytes, addresses: Iterable[tuple[int, bytes]], ttl_s: int
    ) -> bool:
        """Add an SRV record, and its target's addresses unless already added. Return False if they do not fit."""
        start = HEADER_BYTES + len(self._question) + len(self._answers)
        data = _SRV.pack(1, weight, port) + target
        record = _record(QUESTION_NAME, _SRV_KIND, data, ttl_s)
        glue = b""
        if target not in self._resolved:
            position = start + len(record) - len(target)
            owner = struct.pack("!H", 0xC000 | position) if position < _POINTERS_END else target
            glue_records = [_record(owner, kind, address, ttl_s) for kind, address in addresses]
            glue = b"".join(glue_records)
        if len(record) + len(glue) > self._free_bytes:
            self.truncated = True
            return False
        self._add(0, self._answers, record)
        if glue:
            self._resolved.add(target)
            self._add(2, self._additional, glue, len(glue_records))
        return True

    def authority(self, owner: bytes, kind: int, data: bytes, ttl_s: int) -> None:
        """Add a record to the authority section if it fits."""
        self._add_optional(1, self._authority, _record(owner, kind, data, ttl_s))

    def additional(self, owner: bytes, kind: int, data: bytes, ttl_s: int) -> None:
        """Add a record to the additional section if it fits."""
        self._add_optional(2, self._additional, _record(owner, kind, data, ttl_s))

    def _add_optional(self, section: int, buffer: bytearray, record: bytes) -> None:
        if len(record) <= self._free_bytes:
            self._add(section, buffer, record)

    def _add(self, section: int, buffer: bytearray, records: bytes, count: int = 1) -> None:
        buffer += records
        self._counts[section] += count
        self._free_bytes -= len(records)

    def pack(self) -> bytes:
        """Return the message."""
        flags = self._flags | int(self.rcode) & 0xF
        flags |= 0x0400 if self.authoritative else 0
        flags |= 0x0200 if self.truncated else 0
        answers, authority, additional = self._counts
        opt = self.edns.pack(int(self.rcode))
        questions = 1 if self._question else 0
        parts: list[bytes | bytearray] = [
            _HEADER.pack(self._id, flags, questions, answers, authority, additional + bool(opt)),
            self._question,
            self._answers,
            self._authority,
            self._additional,
            opt,
        ]
        return b"".join(parts)


def _question(request: DNSRecord) -> bytes:
    if len(request.questions) != 1:
        return b""
    question = request.questions[0]
    name = bytearray()
    for label in question.qname.label:
        name.append(len(label))
        name += bytes(label)
    return bytes(name) + b"\0" + struct.pack("!HH", question.qtype, question.qclass)


def _record(owner: bytes, kind: int, data: bytes, ttl_s: int) -> bytes:
    return owner + _RECORD.pack(kind, _IN, ttl_s, len(data)) + data
