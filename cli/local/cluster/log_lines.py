"""Parses the log file of a local process. It has `proxy.logs.formats`, and an app's own output. Pure."""

import json
import re
from contextlib import suppress

RANKS = {"trace": 0, "debug": 1, "info": 2, "warn": 3, "warning": 3, "err": 4, "error": 4, "crit": 5}
_VALUE = r'("(?:[^"\\]|\\.)*"|\S*)'
_RECORD = re.compile(rf"time=(\S+) level=(\S+) from=(\S+) msg={_VALUE}(?: trace={_VALUE})?")
_FIELDS = ("@timestamp", "@level", "@module", "@message", "trace")


def fields_of(line: str) -> dict[str, object]:
    """Return a line with the fields of the JSON log. One in another format has only a message."""
    with suppress(ValueError):
        if record := _RECORD.fullmatch(line):
            return {name: _unquoted(value) for name, value in zip(_FIELDS, record.groups(), strict=True) if value}
        if line.startswith("{") and "@message" in (fields := json.loads(line)):
            return dict(fields)
    return {"@message": line}


def _unquoted(value: str) -> str:
    if not value.startswith('"'):
        return value
    return value[1:-1].encode("latin-1", "backslashreplace").decode("unicode_escape")


def rank_of(line: str) -> int:
    """Return a line's rank among `RANKS`. One without a level counts as information."""
    return RANKS.get(str(fields_of(line).get("@level")), RANKS["info"])
