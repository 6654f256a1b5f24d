"""The two clusters, as the mirror, the handover and the commands use them."""

import os
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import override

import msgspec

from node.api.client.client import PROBE_TIMEOUT_S, ROUTES, ApiClient
from node.api.client.errors import CONNECTION_LIMIT_ADVICE
from node.api.client.idle_connections import IdleConnections
from node.backend.protocol.migration_rpcs import (
    ROUNDS_TO_COPY,
    MigrationStatus,
    MirrorReport,
    Part,
    ReportMirror,
    WriteMigration,
)
from node.host.addresses import connection_error
from node.migration.errors import MigrationError
from node.waiting import polls
from raftstate.model.rows.migration import MIRROR_HEADER, ConsulServers, Migration, WholeNode
from raftstate.model.values import pem
from raftstate.model.wire import to_msgpack
from raftstate.state.commands import MigrationCommand
from raftstate.user_errors import UserFacingError

ROUTES.load_subjects()


MIRROR_WAIT_S = 60.0
_CLOSED_ADVICE = f"if this host has many watches of keys, {CONNECTION_LIMIT_ADVICE}"


def wait_for(obstacle: Callable[[], str], timeout_s: float, *, fatal: tuple[type[Exception], ...] = ()) -> None:
    """Poll until a function returns no obstacle. Raises MigrationError with the last one, or a ``fatal`` error."""
    for _ in polls(timeout_s, what="the migration's next step"):
        try:
            text = obstacle()
        except fatal:
            raise
        except UserFacingError as error:
            text = str(error)
        if not text:
            return
    raise MigrationError(f"timed out after {timeout_s:g} s: {text}")


class Consul:
    """Consul's servers."""

    def __init__(self, servers: Sequence[ApiClient]) -> None:
        self.servers = tuple(server.copy_with(closed_advice=_CLOSED_ADVICE) for server in servers)
        self._preferred = self.servers[0]

    def api(self) -> ApiClient:
        """Return a server that knows a leader. Raises MigrationError."""
        problem = ""
        for server in sorted(self.servers, key=lambda server: server is not self._preferred):
            try:
                if server.copy_with(wait_s=0).raft.leader().fetch():
                    self._preferred = server
                    return server
                problem = "it has no leader"
            except UserFacingError as error:
                problem = str(error)
        raise MigrationError(f"Consul is unavailable: {problem}")

    def running(self) -> list[ApiClient]:
        """Return the servers that respond."""
        return [server for server in self.servers if server.is_reachable(timeout_s=5.0)]

    def distinct(self) -> Consul:
        """Return the servers with only one address for each that responds. Raises UserFacingError."""
        running = self.running()
        by_name: dict[str, ApiClient] = {}
        for server in running:
            by_name.setdefault(server.agent.info().fetch()["Config"]["NodeName"], server)
        return Consul([server for server in self.servers if server in by_name.values() or server not in running])

    def listening(self) -> list[ApiClient]:
        """Return the servers that accept connections."""
        return [server for server in self.servers if _connection_error(server) is None]

    def has_lost_quorum(self, peers: int) -> bool:
        """Whether the hosts of too many servers reject connections. Unlike a timeout, that shows that they stopped.

        ``peers``: see `Handover`. If it is unknown, all must reject them.
        """
        stopped = sum(isinstance(_connection_error(server), ConnectionRefusedError) for server in self.servers)
        return stopped == len(self.servers) or 0 < peers <= 2 * stopped

    def at(self, urls: Sequence[str]) -> Consul:
        """Return the servers with these addresses, with the same credentials."""
        return Consul([self._preferred.copy_with(address=url) for url in urls])

    def reusing(self, idle: IdleConnections) -> Consul:
        """Return the same servers for one thread, whose reads reuse connections."""
        return Consul([server.copy_with(idle=idle) for server in self.servers])

    def for_agents(self) -> ConsulServers:
        """Return what Lictor's agents need to reach the servers."""
        tls = self._preferred.tls
        files = [Path(tls.ca_file)] if tls.ca_file else []
        try:
            files += filter(os.path.isfile, sorted(Path(tls.ca_path).iterdir())) if tls.ca_path else ()
            ca_pem = "".join(pem.certificates(file.read_bytes()) for file in files)
        except OSError as error:
            raise MigrationError(f"cannot read the CA certificates in {error.filename}: {error.strerror}") from None
        return ConsulServers(tuple(server.endpoint.url for server in self.servers), ca_pem, tls.server_name)

    def require_source_of(self, migration: Migration) -> None:
        """Raise MigrationError if these may be the servers of another cluster."""
        if set(self.for_agents().urls).isdisjoint(migration.consul.urls):
            raise MigrationError(
                f"this migration is from {', '.join(migration.consul.urls)}: include one of them in -from"
            )


def _connection_error(server: ApiClient) -> OSError | None:
    return connection_error(server.endpoint.host, server.endpoint.port, PROBE_TIMEOUT_S)


class StatusSource(ABC):
    """A way to follow the migration. All methods raise UserFacingError."""

    @abstractmethod
    def status(self) -> MigrationStatus:
        """Return the status of the migration."""

    def wait_for_mirror(self, *parts: Part, timeout_s: float = MIRROR_WAIT_S) -> None:
        """Return once the mirror has copied everything that was written before this call."""
        rounds: dict[Part, set[str]] = {part: set() for part in parts}

        def obstacle() -> str:
            status = self.status()
            for part in parts:
                rounds[part].add(status.report(part).round_id)
            for part in parts:
                if error := status.report(part).error:
                    return error
                if len(rounds[part] - {""}) <= ROUNDS_TO_COPY:
                    return f"the mirror is still copying the {part}"
            return ""

        wait_for(obstacle, timeout_s)


class Lictor(StatusSource):
    """The Lictor cluster. All methods raise UserFacingError."""

    def __init__(self, api: ApiClient) -> None:
        self.api = api.copy_with(headers={MIRROR_HEADER: "1"})

    @override
    def status(self) -> MigrationStatus:
        status = self.api.migration.status().find()
        if status is None:
            raise MigrationError(
                f"{self.api.address} runs Consul or an older release: use the address of a Lictor server"
            )
        return msgspec.convert(status, MigrationStatus)

    def nodes(self) -> dict[str, WholeNode]:
        """Return the catalog by node name. Only the nodes of agents have their instances and checks."""
        nodes = msgspec.json.decode(self.api.migration.nodes().send().body, type=list[WholeNode])
        return {whole.node.node: whole for whole in nodes}

    def token_versions(self) -> dict[str, str]:
        """Return the versions of the copies of Consul's tokens."""
        return self.api.migration.token_versions().fetch()

    def write(self, command: MigrationCommand, secret: str = "") -> bool:
        """Apply a command once, and return its result."""
        rpc = WriteMigration(to_msgpack(command), secret, uuid.uuid4().hex)
        return self.api.migration.apply(to_msgpack(rpc))

    def report(self, report: MirrorReport) -> bool:
        """Send a report, and return whether its mirror is the active one."""
        return self.api.migration.report(to_msgpack(ReportMirror(report)))
