"""The leader's job that cancels a handover from Consul if its worker or ``lictor migrate finish`` has stopped.

It needs neither of them, nor Consul. Once the command is stopping Consul, only `node.migration.conclusion` decides.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from node.backend.interface import Applied
from node.errors import NodeError
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.rows.migration import Phase, Stage
from raftstate.replica.replica import Replica
from raftstate.state.commands import AdvanceHandover, Command
from raftstate.state.migration_tables import handover_in_progress, migration_of
from raftstate.state.store import Store

log = logging.getLogger("lictor.migration")

CHECK_INTERVAL_S = 0.5
START_WAIT_S = 60.0
PAUSE_S_MIN = 30.0
COMMAND_WAIT_S = 10.0


class Deadline(NamedTuple):
    """How long a handover may stay as it is, and the command that then cancels it."""

    wait_s: float
    cancellation: AdvanceHandover


def deadline_of(store: Store) -> Deadline | None:
    """Return the deadline of the handover in progress, if its stage has one."""
    migration = migration_of(store)
    handover = handover_in_progress(store)
    if migration is None or handover is None:
        return None
    if handover.stage is Stage.REQUESTED:
        wait_s = START_WAIT_S
        error = "the leader's worker has not begun it: see the leader's log"
    elif handover.stage is Stage.LOADING and migration.phase is not Phase.RUNNING:
        wait_s = max(handover.timeout_s, PAUSE_S_MIN)
        error = f"requests were paused for {wait_s:g} s, and Consul's data is not copied yet: raise -timeout"
    elif handover.stage is Stage.LOADED:
        wait_s = COMMAND_WAIT_S
        error = "lictor migrate finish has not begun to stop Consul"
    else:
        return None
    return Deadline(wait_s, AdvanceHandover(handover.attempt, handover.stage, Stage.CANCELLED, error=error))


async def enforce_deadlines(replica: Replica, apply: Callable[[Command], Awaitable[Applied]]) -> None:
    """Run forever on every server, and act on the leader. A new leader continues with its own measurement."""
    loop = asyncio.get_running_loop()
    for _ in rounds():
        await replica.watches.until(lambda: deadline_of(replica.machine.store))
        deadline = deadline_of(replica.machine.store)
        began_at = loop.time()
        while deadline is not None and deadline_of(replica.machine.store) == deadline:
            if replica.is_leader and loop.time() > began_at + deadline.wait_s:
                log.warning("migration: cancelling the handover: %s", deadline.cancellation.error)
                try:
                    (await apply(deadline.cancellation)).unwrap()
                except (NodeError, RaftError) as error:
                    log.warning("migration: the handover is not cancelled: %s", error)
            await asyncio.sleep(CHECK_INTERVAL_S)
