"""Parses a client's DNS query with dnslib, in bounded time. Pure.

Compression pointers let each name continue with an earlier one, or with itself. The size of a message therefore does
not limit the time that it takes to parse.
"""

from dnslib import RR, DNSBuffer, DNSError, DNSHeader, DNSQuestion, DNSRecord

FIELDS_MAX = 1000
"""How many fields are read, again for each pointer to them. The longest name has 255, and other queries about 20."""


class _BoundedBuffer(DNSBuffer):  # type: ignore[misc]
    fields_read = 0

    def get(self, length: int) -> bytes:
        self.fields_read += 1
        if self.fields_read > FIELDS_MAX:
            raise DNSError(f"the query has more than {FIELDS_MAX} fields")
        field: bytes = DNSBuffer.get(self, length)
        return field


def parse_query(message: bytes) -> DNSRecord:
    """Like ``DNSRecord.parse``, with the same exceptions. Raises DNSError above `FIELDS_MAX`."""
    buffer = _BoundedBuffer(message)
    header = DNSHeader.parse(buffer)
    questions = [DNSQuestion.parse(buffer) for _ in range(header.q)]
    answers = [RR.parse(buffer) for _ in range(header.a)]
    authority = [RR.parse(buffer) for _ in range(header.auth)]
    additional = [RR.parse(buffer) for _ in range(header.ar)]
    return DNSRecord(header, questions, answers, auth=authority, ar=additional)
