"""Both clusters of a migration, in memory. Lictor's state machine is real, and Consul has what a test puts there."""

import json
import threading
from collections.abc import Callable
from typing import Any

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.api.client.response import Response
from node.backend.protocol.migration_rpcs import MigrationStatus, MirrorReport, Part
from node.migration.clusters import Lictor
from node.migration.errors import MigrationError
from raftstate.model.rows.migration import ConsulServers, WholeNode
from raftstate.state import commands as c
from raftstate.state import migration
from raftstate.state.migration_tables import job_of, migration_of
from tests.support.state.log import Log

URLS = ("http://consul.example:8500",)


def response(body: Any, index: int = 1) -> Response:
    return Response(200, {"X-Consul-Index": str(index)}, json.dumps(body).encode())


def agent_row(name: str, *services: str, status: str = "passing") -> dict[str, Any]:
    """Return a node of Consul's catalog that runs an agent. A server has the service ``consul``."""
    return {
        "ID": f"id-of-{name}",
        "Node": name,
        "Address": "10.0.0.1",
        "Services": [{"ID": service, "Service": service} for service in services],
        "Checks": [{"Node": name, "CheckID": "serfHealth", "Status": status}],
    }


class FakeConsul(ApiClient):
    """One server. It stands for both its `ApiClient` and the cluster."""

    own_datacenter = "dc1"

    def __init__(self) -> None:
        super().__init__(URLS[0])
        self.nodes = {"consul-1": agent_row("consul-1", "consul")}
        self.bodies: dict[str, Any] = {"/v1/agent/self": {"Config": {"NodeName": "consul-1"}}}
        """By path. Any other is an empty list."""
        self.servers = [self]
        self.indexes: dict[str, int] = {}
        self.writes: list[tuple[str, Any]] = []
        self.is_running = True
        self.refuses_connections = True
        """If it is not running, whether its host says so."""
        self.watching = threading.Semaphore(0)
        self.stopped = threading.Event()

    def stop(self) -> None:
        self.is_running = False
        self.stopped.set()

    def get(self, path: str, params: Any = (), **options: Any) -> Response:
        if not self.is_running:
            raise MigrationError("Consul has stopped")
        if "index" in params:
            self.watching.release()
            self.stopped.wait()
        body = list(self.nodes.values()) if path == self.catalog.consul_dump().path else self.bodies.get(path, [])
        return response(body, self.indexes.get(path, 1))

    def put(self, path: str, body: Any = None, params: Any = ()) -> Response:
        self.writes.append((path, body))
        return response(True)

    def api(self, *args: object, **changes: object) -> FakeConsul:
        return self

    at = copy_with = api

    def is_reachable(self, timeout_s: float = 0) -> bool:
        return self.is_running

    def running(self) -> list[FakeConsul]:
        return [self] if self.is_running else []

    def has_lost_quorum(self, peers: int) -> bool:
        return not self.is_running and self.refuses_connections


class FakeLictor(Lictor):
    """A cluster whose leader runs a migration."""

    def __init__(self) -> None:
        self.log = Log()
        self.store = self.log.machine.store
        self.log.do(c.StartMigration(ConsulServers(URLS)))
        self.log.do(c.DelegateMigration(b"sealed"))
        self.api = ApiClient()
        self.api.get = self._get
        self.api.copy_with = lambda **changes: self.api
        self.hosts: tuple[str, ...] = ()
        self.reports: list[MirrorReport] = []
        self.written: list[object] = []
        """The commands, and the parts of the mirror that were awaited between them."""
        self.on_write: Callable[[c.Command], object] = lambda command: None

    def _get(self, path: str, params: Any = (), **options: Any) -> Response:
        rows = {"/v1/acl/policies": self.store.acl_policies, "/v1/acl/roles": self.store.acl_roles}[
            path
        ].rows.values()
        return response([{"Name": row.name, "ID": row.id} for row in rows])

    def status(self) -> MigrationStatus:
        job = job_of(self.store)
        return MigrationStatus(
            migration_of(self.store), tuple(self.reports), self.hosts, "deny", "deny", handover=job and job.handover
        )

    def nodes(self) -> dict[str, WholeNode]:
        return {whole.node.node: whole for whole in migration.whole_nodes(self.store)}

    def token_versions(self) -> dict[str, str]:
        return migration.token_versions(self.store)

    def write(self, command: Any, secret: str = "") -> bool:
        applied = self.log.apply(command)
        if applied.refusal is not None:
            raise Rejected(applied.refusal.message, 409)
        self.written.append(command)
        self.on_write(command)
        return bool(applied.value)

    def wait_for_mirror(self, *parts: Part, timeout_s: float = 0) -> None:
        self.written.append(parts)
