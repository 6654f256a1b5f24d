"""Envoys whose health checks are answered by an xDS session."""

import asyncio
from typing import Any

import msgspec

from node.api.envoy import types
from node.api.envoy.envoy_health_checks import HealthChecks
from node.api.envoy.session import Session
from node.api.envoy.withdrawn_endpoints import HealthCheckAddress, label
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpdate, key_of
from raftstate.model.rows.certificates import Revocation
from tests.support.envoy.xds import make_snapshot, upstream

ENVOY = "backend-1-sidecar-proxy"


WAY = "upstream:db"


ONE, TWO = "db-1", "db-2"


class Asking:
    """A session of an Envoy that checks its instances, on a clock that is set by hand."""

    def __init__(self, checks: HealthChecks | None = None) -> None:
        self.checks = checks or HealthChecks()
        self.now = 100.0
        self.version = 1
        self.session = Session(ENVOY, self.checks, HealthCheckAddress("127.0.0.1", 8502, ENVOY), lambda: self.now)
        self.connection: Any = object()
        self.upstream = upstream("db", "tcp", ONE, TWO)
        self.revoked: tuple[Revocation, ...] = ()
        self.generation()

    def put(self, **changes: Any) -> None:
        self.upstream = msgspec.structs.replace(self.upstream, **changes)
        self.tell()

    def revoke(self, *revoked: Revocation) -> None:
        self.revoked = revoked
        self.tell()

    def tell(self) -> None:
        self.version += 1
        snapshot = make_snapshot(upstreams=(self.upstream,), revocations=self.revoked)
        self.session.update(SidecarUpdate(version=self.version, **msgspec.structs.asdict(snapshot)))
        self.session.publish_withdrawals()

    def generation(self) -> int:
        """Return how often all calls through the upstream were ended."""
        self.tell()
        chains = self.resource(types.LISTENER)["filter_chains"]
        return int(chains[0]["name"].rpartition("#")[2])

    def resource(self, url: str) -> dict[str, Any]:
        return self.session._resources[url][WAY]

    def instances(self) -> dict[str, str]:
        """Return the instances of the cluster, with what their transport socket is chosen by."""
        found = {}
        for row in self.resource(types.ENDPOINTS).get("endpoints", ()):
            for one in row["lb_endpoints"]:
                data = one["metadata"]["filter_metadata"]
                found[data["lictor"]["instance"]] = next(iter(data["envoy.transport_socket_match"]))
        return found

    def name(self, instance: str) -> tuple[str, str]:
        endpoints = upstream("db", "tcp", ONE, TWO).endpoints
        return ENVOY, label(WAY, key_of(next(one for one in endpoints if one.service_id == instance)))

    def record_check(self, instance: str) -> bool:
        """Let Envoy make a check."""
        return self.checks.record_check(self.name(instance), self.connection)

    def without(self, instance: str) -> tuple[tuple[Endpoint, ...], tuple[Endpoint, ...]]:
        rows = self.upstream.endpoints
        stay = tuple(one for one in rows if one.service_id != instance)
        return stay, tuple(one for one in rows if one.service_id == instance)


class Envoy:
    """A connection for checks."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def ask(self, name: tuple[str, str]) -> None:
        self.writer.write(f"GET /{name[0]} HTTP/1.1\r\nhost: {name[1]}\r\nuser-agent: Envoy/HC\r\n\r\n".encode())

    async def answer(self) -> int:
        head = await self.reader.readuntil(b"\r\n\r\n")
        return int(head.split()[1])
