"""Who the cluster's servers are, and where a server looks for them.

Only the Raft configuration decides who is a member. Everything else here is a hint for reaching one. A wrong hint
does no harm, because the certificate at an address shows which server is there.

A server that takes over a dead member's address removes that member, and a second server with a running member's name
is refused: an address and a name each belong to one server.
"""

import asyncio
from collections.abc import Iterable, Iterator

from node.backend.protocol.consensus_rpcs import StrayServer
from node.server.membership.bootstrap import MEMBER, BootstrapStatus
from node.server.membership.remembered_members import RememberedMembers
from raftstate.raft.membership import Member
from raftstate.replica.replica import Replica

REPORT_TTL_S = 15.0
"""Servers repeat their reports far more often than this, for as long as they miss each other."""


class ServerDirectory:
    """One server's knowledge of the others."""

    def __init__(
        self, own: Member, replica: Replica, remembered: RememberedMembers, configured: Iterable[Member]
    ) -> None:
        self.own = own
        self.remembered = remembered
        self.configured = tuple(configured)
        """The servers in the cluster file."""
        self.discovered: list[str] = []
        """Addresses from ``retry_join`` or an operator, at which any server may be."""
        self._replica = replica
        self._reports: dict[str, tuple[BootstrapStatus, float]] = {}
        """Each server's last report about itself, and when it expires."""

    def members(self) -> tuple[Member, ...]:
        """Return the newest membership that this server knows; before the bootstrap, the configured servers."""
        return self._replica.current_members() or self.remembered.members or self.configured

    def record(self, status: BootstrapStatus) -> None:
        """Record what another server has reported about itself."""
        if status.server is not None and status.server.id != self.own.id:
            self._reports[status.server.id] = (status, asyncio.get_running_loop().time() + REPORT_TTL_S)

    def reports(self) -> dict[str, BootstrapStatus]:
        """Return the recent reports by server, including those of other clusters."""
        now = asyncio.get_running_loop().time()
        for server, (_, expires_at) in list(self._reports.items()):
            if expires_at <= now:
                del self._reports[server]
        return {server: status for server, (status, _) in self._reports.items()}

    def is_foreign(self, status: BootstrapStatus) -> bool:
        """Whether a report is from a server of another cluster."""
        own_id = self._replica.cluster_id
        return bool(own_id and status.cluster_id and status.cluster_id != own_id)

    def strays(self) -> tuple[StrayServer, ...]:
        """Return the servers of other clusters that have just reported."""
        return tuple(
            StrayServer(server, status.server.address, status.is_leader)
            for server, status in sorted(self.reports().items())
            if status.server is not None and self.is_foreign(status)
        )

    def neighbors(self) -> tuple[Member, ...]:
        """Return the servers that have just reported, each at the address that it advertises."""
        return tuple(status.server for status in self._own_reports() if status.server is not None)

    def others(self) -> list[Member]:
        """Return every other server that may be a member, at its most likely address. The likeliest come first."""
        by_id: dict[str, Member] = {}
        for hint in self._hints():
            by_id.setdefault(hint.id, hint)
        by_id.pop(self.own.id, None)
        return list(by_id.values())

    def addresses_of(self, server: str) -> list[str]:
        """Return the addresses at which a server may be, the most likely one first."""
        return list(dict.fromkeys(hint.address for hint in self._hints() if hint.id == server))

    def all_addresses(self) -> list[str]:
        """Return every address at which another server may be."""
        addresses = dict.fromkeys([*(hint.address for hint in self._hints()), *self.discovered])
        addresses.pop(self.own.address, None)
        return list(addresses)

    def _own_reports(self) -> list[BootstrapStatus]:
        """Return the reports from this cluster: the leader's, then those of the servers that have its state."""
        reports = [status for status in self.reports().values() if not self.is_foreign(status)]
        return sorted(reports, key=lambda status: (not status.is_leader, status.stage != MEMBER))

    def _hints(self) -> Iterator[Member]:
        yield from self.neighbors()
        yield from self.members()
        for status in self._own_reports():
            yield from status.neighbors
            yield from status.members
            yield from status.former_members
        yield from self.remembered.members
        yield from self.configured
