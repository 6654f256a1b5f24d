"""Servers that miss each other exchange their status, and so learn each other's addresses.

A server without a leader greets every address that it knows, and a leader greets the members that do not respond to
it. A healthy cluster sends no greetings.
"""

import asyncio
import random
import ssl
from collections.abc import Callable, Sequence
from contextlib import closing
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from node.backend.rpc.client import ClientConnection, dial
from node.errors import NodeError, Refused
from node.server.backend.peers import DIAL_TIMEOUT_S, call_server
from node.server.membership.bootstrap import BootstrapStatus, GetBootstrapStatus
from node.server.membership.directory import ServerDirectory
from proxy.net.jobs import rounds
from raftstate.model.reason_codes import DUPLICATE_SERVER
from raftstate.raft.membership import Member
from raftstate.replica.replica import Replica
from raftstate.transport.link import server_address

QUERY_TIMEOUT_S = 2.0
INTERVAL_S = 1.0
SILENT_AFTER_S = 1.0
PAUSED_WAIT_S = 600.0
"""How long a server that may be a copy waits for a silent original. A reboot takes less."""


class Presence(Enum):
    """What is at a server's address."""

    RUNNING = auto()
    PAUSED = auto()
    """Something accepts connections, and then says nothing."""
    ABSENT = auto()


def duplicate_error(original: Member, address: str) -> Refused:
    """Return the error for a second process with the ID of a running server."""
    return Refused(
        f"{original.id} is running at {original.address}, so the server at {address} is a copy of it or was replaced "
        "by it: stop one of them. To keep both, move the data directory of the second one aside, and join it under "
        "another name",
        reason=DUPLICATE_SERVER,
        http_status=409,
    )


class Survey(NamedTuple):
    """The other servers' statuses, and why the rest did not respond; both by server."""

    responses: dict[str, BootstrapStatus]
    failures: dict[str, str]


class Discovery:
    """Keeps one server's directory current."""

    def __init__(
        self,
        directory: ServerDirectory,
        replica: Replica,
        context: ssl.SSLContext,
        datacenter: str,
        *,
        own_status: Callable[[], BootstrapStatus],
        blocked: Callable[[str], bool],
    ) -> None:
        self.context = context
        """It sends no cluster ID, so that the halves of a split cluster learn of each other."""
        self._directory = directory
        self._replica = replica
        self._datacenter = datacenter
        self._own_status = own_status
        self._blocked = blocked

    async def run(self) -> None:
        """Save the members when they change, and greet the servers that are missing. Runs forever."""
        for _ in rounds():
            await asyncio.sleep(INTERVAL_S * random.uniform(0.5, 1.0))
            await self.save_members()
            await self._greet_all(self._addresses_to_greet())

    async def save_members(self) -> None:
        """Save the committed membership, if it has changed."""
        if (committed := self._replica.committed_members()) is not None:
            await self._directory.remembered.save(committed)

    def _addresses_to_greet(self) -> list[str]:
        leader = self._replica.leader
        if leader is None or not self._directory.addresses_of(leader):
            return self._directory.all_addresses()
        last_contact_s = self._replica.status().last_contact_s
        silent = [server for server, seconds in last_contact_s.items() if seconds > SILENT_AFTER_S]
        addresses = [address for server in silent for address in self._directory.addresses_of(server)]
        if self._replica.is_leader:
            addresses += [stray.address for stray in self._directory.strays()]
        return list(dict.fromkeys(addresses))

    async def survey(self) -> Survey:
        """Greet every known address once."""
        results = await self._greet_all(self._directory.all_addresses())
        responses = {
            result.server.id: result
            for result in results.values()
            if isinstance(result, BootstrapStatus) and result.server is not None
        }
        responses.pop(self._directory.own.id, None)
        failures = {}
        for server in self._directory.others():
            if server.id not in responses:
                result = results.get(server.address)
                failures[server.id] = str(result) if isinstance(result, NodeError) else f"not at {server.address}"
        return Survey(responses, failures)

    async def advertised_addresses(self) -> dict[str, str]:
        """Return the address of this server, and of each other server of its cluster that responds now."""
        responses = (await self.survey()).responses
        running = [server for server in self._directory.neighbors() if server.id in responses]
        return {server.id: server.address for server in [*running, self._directory.own]}

    async def is_at(self, server: str, address: str) -> bool:
        """Whether a server is running at an address, and advertises it."""
        return await self.presence(Member(server, address)) is Presence.RUNNING

    async def presence(self, server: Member) -> Presence:
        """Greet a server at its address."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        reached = asyncio.Event()
        result = await self._greet(server.address, reached.set)
        if isinstance(result, NodeError):
            has_timed_out = loop.time() - started_at > DIAL_TIMEOUT_S / 2
            return Presence.PAUSED if reached.is_set() and has_timed_out else Presence.ABSENT
        is_it = result.server == Member(server.id, server.address) and not self._directory.is_foreign(result)
        return Presence.RUNNING if is_it else Presence.ABSENT

    async def _greet_all(self, addresses: Sequence[str]) -> dict[str, BootstrapStatus | NodeError]:
        results = await asyncio.gather(*map(self._greet, addresses))
        return dict(zip(addresses, results, strict=True))

    async def _greet(
        self, address: str, on_reached: Callable[[], None] = lambda: None
    ) -> BootstrapStatus | NodeError:
        try:
            connection = await dial(
                server_address(address),
                self.context,
                self._datacenter,
                timeout_s=DIAL_TIMEOUT_S,
                blocked=self._blocked,
                on_reached=on_reached,
            )
            with closing(connection):
                status = await self._exchange(connection)
        except NodeError as error:
            return error
        if status.server is None:
            status = msgspec.structs.replace(status, server=Member(connection.peer.node, address))
        self._directory.record(status)
        return status

    async def _exchange(self, connection: ClientConnection) -> BootstrapStatus:
        status = await call_server(connection, GetBootstrapStatus(self._own_status()), QUERY_TIMEOUT_S)
        return msgspec.convert(status, BootstrapStatus)
