"""Writes that require a feature level are rejected until all servers support it. See `raftstate.model.levels`."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import cache

import msgspec

from node.backend.interface import Reads
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import RaiseFeatureLevel
from node.errors import NodeError, Refused
from raftstate.model.levels import NO_LEVEL, RequiredLevel
from raftstate.state.commands import Command
from raftstate.state.levels import required_level
lazy from raftstate.state.envelope import any_command

LEVEL_UNSUPPORTED = "level"
"""The reason code if a server runs an older release."""
LEVEL_UNKNOWN = "level-unknown"
"""The reason code if only servers that do not respond keep the cluster at its level."""
LEVEL_HELD = "level-held"
"""The reason code if the upgrade has not been finalized."""
RETRY_S = 0.5

ServerLevels = Mapping[str, int | None]
"""The level that each server supports, by name; None if it does not respond."""


@cache
def _commands() -> msgspec.msgpack.Decoder[Command]:
    return msgspec.msgpack.Decoder(any_command())


def needed_by_encoded(command: bytes | msgspec.Raw) -> RequiredLevel:
    """Return the feature level that a MessagePack-encoded command requires; see `required_level`."""
    try:
        return required_level(_commands().decode(command))
    except ValueError, RecursionError:
        return NO_LEVEL  # the state machine reports the error


def check_leader(needed: RequiredLevel, leader_level: int) -> None:
    """Raise Refused if the leader is too old. ``leader_level`` is its response to `RaiseFeatureLevel`.

    The leader checks the levels of the other servers but not its own, so that is done here.
    """
    if needed.level > leader_level:
        raise level_error(needed.feature, {"the leader": leader_level})


def level_error(what: str, blocking: ServerLevels) -> Refused:
    """Return the error for a write that these servers block."""
    return _blocked(f"{what} cannot be stored yet", blocking)


def finalize_error(blocking: ServerLevels) -> Refused:
    """Return the error for a finalization that these servers block."""
    return _blocked("the upgrade cannot be finalized yet", blocking)


def held_error(what: str) -> Refused:
    """Return the error for a write that would prevent a rollback."""
    return Refused(
        f"{what} cannot be stored yet, because the previous release could not read it after a rollback. To give up "
        "the rollback, run `lictor upgrade -finalize`, then try again",
        reason=LEVEL_HELD,
        http_status=409,
    )


def _blocked(consequence: str, blocking: ServerLevels) -> Refused:
    problems = (
        f"{server} {'does not respond' if level is None else 'runs an older release'}"
        for server, level in sorted(blocking.items())
    )
    return Refused(
        f"{consequence}, because not all servers are known to support it: {'; '.join(problems)}. "
        "Upgrade these servers, or remove those that are gone, then try again",
        reason=LEVEL_UNKNOWN if set(blocking.values()) == {None} else LEVEL_UNSUPPORTED,
        http_status=409,
    )


async def wait_for_level(backend: Reads, needed: RequiredLevel, timeout_s: float) -> None:
    """Return once the cluster has reached a level, a write that needs it would be rejected, or on timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not await _is_decided(backend, needed):  # noqa: ASYNC110 - servers that start are not announced
                await asyncio.sleep(RETRY_S)


async def _is_decided(backend: Reads, needed: RequiredLevel) -> bool:
    try:
        await call_operator(backend, RaiseFeatureLevel(needed.level, needed.feature))
    except Refused as error:
        return error.reason != LEVEL_UNKNOWN
    except NodeError:
        return False
    return True
