"""The ``note`` of a heartbeat, which often is a program's output. It must not make the request invalid. Pure."""

import re
import string
from urllib.parse import quote_from_bytes

HEARTBEAT_PATHS = ("/v1/agent/check/pass/", "/v1/agent/check/warn/", "/v1/agent/check/fail/")
NOTE_BYTES_MAX = 48 * 1024
"""Of the encoded note. It leaves room for the rest of a request's head."""
_UP_TO_NOTE = rb"PUT (?:%b)[^? \r\n]*\?(?:[^& \r\n]*&)*?note=" % "|".join(HEARTBEAT_PATHS).encode()
_NOTE = re.compile(rb"%b([^& \r\n]*)" % _UP_TO_NOTE)


def with_valid_note(head: bytes) -> bytes:
    """Cut a note, and percent-encode the bytes that a URL cannot contain. curl sends them as they were typed.

    The head may be incomplete.
    """
    found = _NOTE.match(head)
    if found is None:
        return head
    note = quote_from_bytes(found[1][:NOTE_BYTES_MAX], safe=string.punctuation).encode()[:NOTE_BYTES_MAX]
    return head[: found.start(1)] + note + head[found.end(1) :]
