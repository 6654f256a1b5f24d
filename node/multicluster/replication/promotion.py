"""Promotes a secondary to primary. Leaders periodically announce the current primary to all linked datacenters.

In a handover, a primary that is merely slow is waited for, so no write is lost. Only a forced promotion
does without a handover, because an outdated copy brings back deleted tokens and intentions.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from node.backend.protocol.replication_rpcs import FAILING, Promotion, ReplicationStatus
from node.backend.protocol.wire import decode, encode
from node.errors import NodeError, NoLeader, NoPath, Refused, Stopped, TimedOut, Unreachable
from node.multicluster.replication import roles
from node.multicluster.replication.links import Links
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.messages import ANNOUNCE, Announcement
from node.multicluster.replication.progress import timestamp
from node.tasks import Tasks
from proxy.net.jobs import rounds
from raftstate.model.reason_codes import PROMOTION_PENDING
from raftstate.model.rows.replication import Primary, ReplicationState

log = logging.getLogger("lictor.replication")

ANNOUNCE_INTERVAL_S = 1.0
ANNOUNCE_TIMEOUT_S = 2.0
REQUEST_WAIT_S = 8.0
"""How long one request waits for a promotion, which is less than the timeout of any hop."""
OUTCOME_KEPT_S = 30.0
"""How long a caller that was told to wait may take to ask again."""
RESPONSE_TIMEOUT_S = 60.0
"""How long a primary whose link is up may take to respond."""
LINK_DOWN_S = 4.0
"""How long a link that is down is given to return. Congestion can break it briefly."""
FAILING_S = 10.0
"""The last changes are given up once replication has kept failing for this long."""
POLL_S = 0.25


class Promotions:
    """Handles the ``replication.promote`` RPC and announcements."""

    def __init__(
        self,
        local: LocalDatacenter,
        links: Links,
        require_trusted: Callable[[str, str], Awaitable[None]],
        status: Callable[[], ReplicationStatus],
        tasks: Tasks,
    ) -> None:
        self._local = local
        self._links = links
        self._require_trusted = require_trusted
        self._status = status
        self._tasks = tasks
        self._promotion: asyncio.Task[Promotion | NodeError] | None = None
        self._awaited_until = 0.0
        self._is_forced = False

    async def on_announcement(self, caller: str, body: bytes) -> bytes:
        """Follow the announced primary if it is newer, and respond with the current one."""
        request = decode(body, Announcement)
        if self._should_follow(self._local.state, request.primary):
            await self._require_trusted(caller, request.token)
            await self._follow(request.primary)
        return encode(self._local.state.primary)

    async def announce_forever(self) -> None:
        """Exchange announcements until cancelled. This is how a returning primary learns that it was replaced."""
        for _ in rounds():
            try:
                await self._announce()
            except NodeError as error:
                log.warning("replication: cannot follow the new primary datacenter yet: %s", error)
            await asyncio.sleep(ANNOUNCE_INTERVAL_S)

    async def promote(self, *, force: bool = False) -> Promotion:
        """Start a promotion, or join the one in progress. It outlives the request, so it is never left half done."""
        loop = asyncio.get_running_loop()
        is_awaited = loop.time() < self._awaited_until and (self._is_forced or not force)
        if self._promotion is None or (self._promotion.done() and not is_awaited):
            self._is_forced = False
            self._promotion = self._tasks.spawn(self._outcome())
        self._is_forced |= force
        promotion = self._promotion
        await asyncio.wait({promotion}, timeout=REQUEST_WAIT_S)
        if not promotion.done():
            self._awaited_until = loop.time() + OUTCOME_KEPT_S
            raise Refused(
                f"the promotion is waiting for {self._local.state.primary.datacenter} to hand over its last changes, "
                "and continues in the background",
                reason=PROMOTION_PENDING,
                http_status=409,
            )
        self._awaited_until = 0.0
        if isinstance(outcome := promotion.result(), NodeError):
            raise outcome
        return outcome

    async def _outcome(self) -> Promotion | NodeError:
        try:
            return await self._promote()
        except NodeError as error:
            log.warning("replication: this datacenter was not promoted: %s", error)
            return error

    async def _promote(self) -> Promotion:
        """Make this datacenter the primary. If the current one is reachable, it hands over and no write is lost."""
        local = self._local
        await local.catch_up()
        before = local.state
        previous = before.primary.datacenter if before.is_secondary else ""
        handed_over = False
        status = self._status()
        if previous:
            self._require_eligible(before)
            handed_over = await self._take_over(before, is_blocked=status["ConflictCount"] > 0)
            log.warning("replication: this datacenter is now the primary instead of %s", previous)
        responses = await self._announce()
        if local.state.is_secondary:
            raise _superseded_error(local.state)
        return {
            "PrimaryDatacenter": local.name,
            "Epoch": local.state.primary.epoch,
            "PreviousPrimary": previous,
            "HandedOver": handed_over,
            "LastSuccess": status["LastSuccess"],
            "ConflictCount": 0 if handed_over else status["ConflictCount"],
            "Unreachable": sorted(name for name, primary in responses.items() if primary is None),
        }

    def _require_eligible(self, state: ReplicationState) -> None:
        previous = state.primary.datacenter
        if not state.has_copy:
            raise Refused(
                f"this datacenter has not completed a replication from {previous}, so promoting it would delete "
                "global objects in all datacenters: promote another one, or see `lictor operator federation status`",
                http_status=409,
            )
        if self._links.acl_enabled(previous) and not self._local.acl_enabled:
            raise Refused(
                f"ACLs are enabled in the primary datacenter {previous} but not in this one, so no datacenter with "
                "ACLs could replicate from it: enable them here first",
                http_status=409,
            )

    async def _take_over(self, before: ReplicationState, *, is_blocked: bool) -> bool:
        """Become the primary; return whether the previous one handed over. A blocked secondary keeps its copy."""
        local = self._local
        previous = before.primary.datacenter
        responses = await self._announce(wait_for=previous)
        known = {name: primary for name, primary in responses.items() if primary is not None}
        # Checked first, so that the primary does not step down in vain.
        is_failing = previous in known and not self._is_forced and not await self._is_replicating()
        if not local.state.is_secondary:
            return True  # the replicator has completed the handover of an earlier promotion
        if local.state.primary != before.primary:
            raise _superseded_error(local.state)
        if previous not in known:
            self._require_force(previous, "it does not respond")
        elif is_blocked:
            self._require_force(previous, "replication is blocked")
        elif is_failing:
            self._require_force(previous, "replication keeps failing")
        # An earlier, interrupted promotion of this datacenter may have used the next epoch.
        origin = before.primary.origin
        epoch = 1 + max(item.epoch for item in (before.primary, *known.values()) if item.origin == origin)
        successor = roles.successor(before, local.name, epoch, self._members())
        response = await self._send(previous, successor, waits=True) if previous in known else None
        is_handing_over = not is_blocked and response is not None and response.rank == successor.rank
        if is_handing_over and await _handover_completes(local, before.primary, self._status):
            return True
        if local.state.primary != before.primary and local.state.is_secondary:
            raise _superseded_error(local.state)
        cause = "it has not stepped down"
        if is_handing_over:
            cause = "replication has failed after it stepped down. The promotion completes when replication recovers"
        self._require_force(previous, cause)

        def take_over(state: ReplicationState) -> ReplicationState | None:
            if state.primary != before.primary:
                return None
            return roles.promoted(state, successor, self._status()["ReplicatedIndex"])

        await local.update(take_over)
        return False

    def _require_force(self, previous: str, cause: str) -> None:
        """Refuse to go on without a handover, unless it is forced, or an operator has removed the primary."""
        if self._is_forced or previous not in self._links.datacenters():
            return
        raise Refused(
            f"the primary {previous} cannot hand over its last changes, because {cause}. "
            "For details, run `lictor operator federation status`. To discard those changes, add -force. Tokens and "
            "intentions that they have deleted are then valid again",
            http_status=409,
        )

    async def _is_replicating(self) -> bool:
        """Whether replication works, or recovers within `FAILING_S`."""
        loop = asyncio.get_running_loop()
        give_up_at = loop.time() + FAILING_S
        while self._status()["State"] == FAILING:
            if loop.time() >= give_up_at:
                return False
            await asyncio.sleep(POLL_S)
        return True

    async def _announce(self, wait_for: str = "") -> dict[str, Primary | None]:
        """Exchange announcements with all datacenters; return their responses, None where there was none.

        ``wait_for``: a primary that is waited for as long as its link is up.
        """
        names = self._links.datacenters()
        current = self._local.state.primary
        responses = await asyncio.gather(*(self._send(name, current, waits=name == wait_for) for name in names))
        for name, primary in zip(names, responses, strict=True):
            if primary is not None and self._should_follow(self._local.state, primary):
                await self._follow(primary)
            elif primary is not None and primary.datacenter == name:
                await self._return_to(primary)
            elif primary is not None and roles.resuming(self._local.state, primary) is not None:
                await self._local.update(partial(roles.resuming, announced=primary))
        return dict(zip(names, responses, strict=True))

    async def _call(self, datacenter: str, primary: Primary, timeout_s: float) -> Primary:
        body = encode(Announcement(primary, self._local.token() if primary.epoch else ""))
        connection = await self._links.connect(datacenter)
        return decode(await connection.call(ANNOUNCE, body, timeout_s), Primary)

    async def _send(self, datacenter: str, primary: Primary, *, waits: bool) -> Primary | None:
        if waits:
            return await _ask_primary(datacenter, partial(self._call, datacenter, primary))
        try:
            async with asyncio.timeout(ANNOUNCE_TIMEOUT_S):
                return await self._call(datacenter, primary, ANNOUNCE_TIMEOUT_S)
        except (NodeError, TimeoutError) as error:
            log.debug("replication: %s did not respond to an announcement: %s", datacenter, error)
            return None

    def _should_follow(self, state: ReplicationState, primary: Primary) -> bool:
        """Whether to follow a primary. An announcement never promotes this datacenter, which may be missing
        changes."""
        name = primary.datacenter
        local = self._local
        lacks_acls = local.acl_enabled and self._links.acl_enabled(name) is False  # anyone can promote it
        is_eligible = not (name == local.name or self._links.was_removed(name) or lacks_acls)
        return is_eligible and roles.should_follow(state.primary, primary, self._members())

    def _members(self) -> dict[str, str]:
        return {**self._links.datacenters(), self._local.name: self._local.cluster_id}

    async def _return_to(self, primary: Primary) -> None:
        """Follow a primary that is still active, if the current one was removed."""

        def change(state: ReplicationState) -> ReplicationState | None:
            is_orphaned = state.is_secondary and self._links.was_removed(state.primary.datacenter)
            return roles.returning(state, primary) if is_orphaned and primary.origin == state.primary.origin else None

        if change(self._local.state) is not None:
            await self._local.update(change)

    async def _follow(self, primary: Primary) -> None:
        now = timestamp()
        await self._local.update(
            lambda state: roles.following(state, primary, now) if self._should_follow(state, primary) else None
        )


def _superseded_error(state: ReplicationState) -> Refused:
    return Refused(
        f"{state.primary.datacenter} has just been promoted: repeat the command if this datacenter should replace it",
        http_status=409,
    )


async def _ask_primary(name: str, send: Callable[[float], Awaitable[Primary]]) -> Primary | None:
    """Return the response to an announcement; None if the link stays down, or the datacenter cannot process it.

    ``send`` takes a timeout. Raises Refused if the link stays up, but there is no response.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + RESPONSE_TIMEOUT_S
    down_until = None
    while (remaining_s := deadline - loop.time()) > 0:
        try:
            return await send(remaining_s)
        except Unreachable, Stopped, TimedOut:
            pass  # another of its servers may respond
        except NoPath as error:
            down_until = down_until or loop.time() + LINK_DOWN_S
            if error.reason == NoPath.UNKNOWN or loop.time() >= down_until:
                return None
        except NodeError:
            return None
        await asyncio.sleep(POLL_S)
    raise Refused(
        f"the primary datacenter {name} is reachable, but has not responded for {RESPONSE_TIMEOUT_S:g} s. Try again. "
        "To promote this datacenter without the latest changes, stop the primary's servers, and add -force",
        http_status=409,
    )


async def _handover_completes(
    local: LocalDatacenter, previous: Primary, status: Callable[[], ReplicationStatus]
) -> bool:
    """Wait until the replicator has read the last changes of ``previous``, and has made this datacenter the primary.

    Return False if it keeps failing, or another datacenter is promoted. Raises NoLeader if this server stops leading.
    """
    loop = asyncio.get_running_loop()
    last_error = status()["LastError"]
    give_up_at = None
    while not await local.wait_until(lambda state: state.primary != previous, POLL_S):
        if not local.backend.replica.is_leader:
            raise NoLeader
        if (error := status()["LastError"]) != last_error:
            last_error = error
            give_up_at = give_up_at or loop.time() + FAILING_S
            if loop.time() >= give_up_at:
                return False
    return not local.state.is_secondary
