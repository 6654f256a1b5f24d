"""Envoy gets only IP addresses as endpoints, and an unusable endpoint affects only itself."""

import asyncio
import errno
import socket
from typing import Any

import pytest
from msgspec.structs import asdict, replace

from node.api.envoy import hostnames, types
from node.api.envoy.hostnames import Hostnames, Lookup, hostnames_of
from node.api.envoy.session import Session
from node.api.envoy.withdrawn_endpoints import HealthCheckAddress
from proxy.net.resolver import NameNotFound
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpdate, SidecarUpstream
from raftstate.model.rows.mesh_gateway import GatewayPath
from tests.support.envoy.xds import make_snapshot, upstream
from tests.support.promises import PATIENCE_S, eventually

LOOKUPS = {"db.example": Lookup(("2001:db8::1", "192.0.2.1")), "gone.example": Lookup(error="no such name")}


def at(*addresses: tuple[str, int]) -> SidecarUpstream:
    endpoints = (Endpoint("n", host, port, "db", f"db-{number}") for number, (host, port) in enumerate(addresses))
    return replace(upstream(), endpoints=tuple(endpoints))


def session_with(db: SidecarUpstream) -> Session:
    session = Session("x", check_address=HealthCheckAddress("127.0.0.1", 8502, "x"))
    session.update(SidecarUpdate(1, **asdict(make_snapshot(upstreams=(db,)))), LOOKUPS)
    return session


def dialed(session: Session) -> list[list[str]]:
    """Return the addresses of each endpoint."""
    groups = session._resources[types.ENDPOINTS]["upstream:db"].get("endpoints", ())
    endpoints = (row["endpoint"] for group in groups for row in group["lb_endpoints"])
    return [
        [item["address"]["socket_address"]["address"] for item in (row, *row.get("additional_addresses", ()))]
        for row in endpoints
    ]


def test_a_hostname_is_one_endpoint_that_follows_its_addresses() -> None:
    session = session_with(at(("db.example", 1), ("192.0.2.7", 1)))
    assert dialed(session) == [["2001:db8::1", "192.0.2.1"], ["192.0.2.7"]]
    assert not session.update(SidecarUpdate(0), dict(LOOKUPS))
    assert session.update(SidecarUpdate(0), {"db.example": Lookup(("192.0.2.2",))})
    assert dialed(session) == [["192.0.2.2"], ["192.0.2.7"]]


def test_envoy_replaces_an_endpoint_whose_other_addresses_change() -> None:
    def hostname() -> str:
        (group,) = session._resources[types.ENDPOINTS]["upstream:db"]["endpoints"]
        return str(group["lb_endpoints"][0]["endpoint"]["hostname"])

    session = session_with(at(("db.example", 1)))
    before = hostname()
    assert not session._generations.untracked
    session.update(SidecarUpdate(0), {"db.example": Lookup(("2001:db8::1", "192.0.2.2"))})
    assert hostname() != before
    assert session._generations.untracked == {"upstream:db"}, "a revocation must still close the older connections"


def test_the_connections_to_a_deregistered_hostname_are_closed() -> None:
    db = at(("db.example", 1))
    session = session_with(db)
    session.update(SidecarUpdate(2, upstreams=(replace(db, endpoints=(), deregistered=db.endpoints),)), LOOKUPS)
    assert len(session._withdrawn_endpoints.labels()) == 1


@pytest.mark.parametrize(
    "bad",
    [
        *((host, 1) for host in ("", "gone.example", "fe80::1%eth0", "[::1]", "a b", "a\0", "\ud800", "x" * 9999)),
        *(("192.0.2.1", port) for port in (0, -1, 65536)),
    ],
    ids=lambda bad: ascii(bad)[:30],
)
def test_an_unusable_endpoint_is_an_error_only_if_no_other_is_left(bad: tuple[str, int]) -> None:
    session = session_with(at(bad, ("192.0.2.7", 1)))
    assert (dialed(session), session.errors()) == ([["192.0.2.7"]], ())
    session.update(SidecarUpdate(2, upstreams=(at(bad),)), LOOKUPS)
    (error,) = session.errors()
    assert (dialed(session), error.upstream) == ([], "db")
    assert error.text.isascii()
    assert session.rejection_summary == "", "a warning would make the caller's own callers avoid it"


def test_only_the_hostnames_that_are_dialed_are_resolved() -> None:
    local, remote = at(("db.example", 1), ("hidden.example", 1)).endpoints
    path = GatewayPath("remote", "label", addresses=(("gateway.example", 8443), ("192.0.2.1", 8443)))
    db = replace(
        upstream(), targets={"a": (local,), "b": (replace(remote, cluster="dc2"),)}, gateway_paths={"dc2": path}
    )
    assert sorted(hostnames_of([db])) == ["db.example", "gateway.example"]


async def test_addresses_follow_dns_and_survive_its_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    answers: asyncio.Queue[Any] = asyncio.Queue()

    async def resolve(host: str, port: int) -> Any:
        if isinstance(answer := await answers.get(), OSError):
            raise answer
        return [(socket.AF_INET, (address, port)) for address in answer], 0.0

    monkeypatch.setattr(hostnames, "resolve_with_ttl", resolve)
    monkeypatch.setattr(hostnames, "REFRESH_MIN_S", 0.0)
    history: list[tuple[str, ...]] = []
    watcher = Hostnames(lambda: history.append(watcher.lookups["db.example"].addresses))
    await asyncio.wait_for(watcher.watch(["db.example"], 0.0), PATIENCE_S)  # DNS has not responded yet
    one, two = "192.0.2.1", "192.0.2.2"
    for answer in ([one, two], [two, one], OSError(errno.EIO, "timeout"), [two], NameNotFound(errno.ENOENT, "gone")):
        answers.put_nowait(answer)
    await eventually(answers.empty)
    assert history == [(one, two), (one, two), (two,), ()]
    for is_remembered in (True, False):
        await watcher.watch([], 0.0)
        assert ("db.example" in watcher.lookups) is is_remembered
    await watcher.close()
