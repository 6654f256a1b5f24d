"""The files of ``lictor intentions simulate -accept``: the ``depends`` rows that a team has reviewed."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from cli.errors import UsageError
from cli.terminal.input.files import read_text, source_name
from raftstate.model.values.predictions import ID_CHARS

_ID = re.compile(f"[0-9a-f]{{{ID_CHARS}}}")


class Acceptance(NamedTuple):
    """One line."""

    reason: str
    place: str
    """Its file and line."""


def read_acceptances(paths: Iterable[str]) -> dict[str, Acceptance]:
    """Return the lines by their IDs. Raises UsageError."""
    acceptances = {}
    for path in paths:
        for number, line in enumerate(read_text(path).splitlines(), 1):
            words = line.split()
            if not words or words[0].startswith("#"):
                continue
            place = f"{source_name(path)}, line {number}"
            id = words[0].lower()
            reason = " ".join(words[1:])
            if not _ID.fullmatch(id):
                raise UsageError(
                    f"{place}: {words[0][:40]!r} is not an ID, which has {ID_CHARS} hexadecimal digits. "
                    "Write a row's ID, a space and your reason"
                )
            if not any(character.isalnum() for character in reason):
                raise UsageError(f"{place}: after {id}, write why the row is accepted")
            acceptances[id] = Acceptance(reason, place)
    return acceptances
