"""How a sidecar last ran, and why it is down.

The agent stores these facts in the ``Definition`` of the sidecar's checks. So they change together with the checks'
status, and remain available while the sidecar or its agent is down.
"""

import shlex
from enum import StrEnum
from typing import Any

import msgspec

from raftstate.model.rows.catalog import Check
from raftstate.model.wire import Wire

_KEY = "Sidecar"


class DownReason(StrEnum):
    """Why a check of a sidecar is critical."""

    UNKNOWN = ""
    HUNG = "hung"
    DETACHED = "detached"
    """It has no access to its app's network namespace."""
    PORT_TAKEN = "port-taken"
    START_FAILED = "start-failed"
    NO_TOKEN = "no-token"  # noqa: S105 - a reason code
    """A shared proxy has no ACL token for it."""
    STILL_SERVING = "still-serving"
    """It may not open its stream again, but keeps its last configuration."""
    FINISHED = "finished"
    """The command that it wraps has exited with 0."""
    PENDING = "pending"
    """In its alias check: no check of its app has failed, but the app has yet to listen or to report. See
    `raftstate.model.rows.catalog.is_pending`."""


class SidecarFacts(Wire, frozen=True, omit_defaults=True):
    """The facts in one check."""

    is_envoy: bool = False
    is_shared: bool = False
    namespace_flags: tuple[str, ...] = ()
    """The flags with which it puts its app in a network namespace."""
    down_reason: DownReason = DownReason.UNKNOWN

    def to_definition(self) -> dict[str, Any]:
        """Return the check's ``Definition``, which is empty for an ordinary running sidecar."""
        return {} if self == NO_FACTS else {_KEY: msgspec.json.decode(msgspec.json.encode(self))}


NO_FACTS = SidecarFacts()


def facts_in(check: Check) -> SidecarFacts | None:
    """Return the facts in a check; None if it has none, or if whoever registered it has put something else there."""
    try:
        return msgspec.convert(check.definition[_KEY], SidecarFacts)
    except KeyError, msgspec.ValidationError:
        return None


def split_flags(command_line: str) -> tuple[str, ...]:
    """Return the words of a command line; none if it is invalid."""
    try:
        return tuple(shlex.split(command_line))
    except ValueError:
        return ()
