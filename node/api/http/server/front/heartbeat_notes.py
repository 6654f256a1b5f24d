"""The ``note`` of a heartbeat, which often is a program's output. It must not make the request invalid. Pure."""

from __future__ import annotations

import re
import string
from urllib.parse import quote_from_bytes

HEARTBEAT_PATHS = ("/v1/agent/check/pass/", "/v1/agent/check/warn/", "/v1/agent/check/fail/")
_UP_TO_NOTE = rb"PUT (?:%b)[^? \r\n]*\?(?:[^& \r\n]*&)*?note=" % "|".join(HEARTBEAT_PATHS).encode()
_NOTE = re.compile(rb"%b([^& \r\n]*)" % _UP_TO_NOTE)


def with_encoded_note(head: bytes) -> bytes:
    """Percent-encode the bytes of a note that a URL cannot contain. curl sends them as they were typed."""
    found = _NOTE.match(head)
    if found is None:
        return head
    note = quote_from_bytes(found[1], safe=string.punctuation).encode()
    return head[: found.start(1)] + note + head[found.end(1) :]
