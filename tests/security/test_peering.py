"""What a cluster with a valid peering cannot do, and what becomes of the invalid data that it sends."""

import asyncio
import base64
import json
import time
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from node.backend.protocol import wire
from node.backend.protocol.wire import ApplyRequest, QueryReply, QueryRequest, decode, encode
from node.backend.rpc.client import ClientConnection
from node.errors import BadRequest, Refused, Unreachable
from node.multicluster.federation.messages import UPDATE
from node.multicluster.links.messages import RemoteRequest
from node.multicluster.peering import establishing, messages
from node.multicluster.peering.connections import ImportConnection, dial_peer
from node.multicluster.peering.importing import import_reply
from node.multicluster.peering.messages import PeerRequest
from node.multicluster.peering.own_cluster import OwnCluster
from node.multicluster.peering.upkeep import UPDATES_BURST
from node.security.tls.contexts import ALPN_LINK, PEERING_ORIGIN
from raftstate.model.rows.catalog import Check, InstanceHealth, Node, ServiceInstance, Weights
from raftstate.model.rows.peering import PeerDescription, Peering
from raftstate.model.wire import to_msgpack
from raftstate.state.commands import DeletePeering, KVSet
from raftstate.state.peer_queries import PEER_QUERIES
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.peering import clusters, establish, export, generate_token, peer, wait_for_state
from tests.support.promises import eventually


async def connect(cluster: Datacenter, peering: Peering) -> ClientConnection:
    """Open a link with a server's own certificate, for the peering with this row."""
    assert peering.remote is not None
    context = OwnCluster((await cluster.leader()).federation.local).context(
        peering.remote, PEERING_ORIGIN + peering.peer_id
    )
    tls = await dial_peer(peering.remote, peering.remote.addresses[0], None, context, ALPN_LINK)
    return tls.attach(ImportConnection(tls.peer))


async def test_a_peer_reads_only_exports_and_writes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with clusters(tmp_path, us={}, eu={}, other={}) as made:
        us, eu, other = made["us"], made["eu"], made["other"]
        proxy = {"DestinationServiceName": "api", "Upstreams": [{"DestinationName": "secret", "LocalBindPort": 1}]}
        for service in (
            {"Service": "api"},
            {"Service": "secret"},
            {"Service": "p", "Kind": "connect-proxy", "Proxy": proxy},
        ):
            check = {"CheckID": "c", "Name": "c", "Output": "secret", "Notes": "secret"}
            await eu.put(
                "/v1/catalog/register",
                {"Node": "n", "Address": "192.0.2.1", "Service": service | {"Port": 1}, "Check": check},
            )
        await export(eu, us=["api"], other=["secret"])
        await asyncio.gather(peer(us, eu, "us", "eu"), peer(other, eu, "other", "eu"))
        row = (await us.backend().query("peering.get", {"name": "eu"})).decode(Peering)
        link = await connect(us, row)

        async def read(query: str, **params: str) -> bytes:
            return bytes(
                decode(await link.call(messages.QUERY, encode(PeerRequest(query, params)), 5), QueryReply).value
            )

        assert b"api" in await read("health.connect", service="api")
        for query in PEER_QUERIES:
            for service in ("api", "secret", "SECRET", "*", "p", "consul"):
                value = await read(query, service=service, peer="other")
                assert b"secret" not in value, (query, service)
                assert service == "api" or not PEER_QUERIES[query].params or value == to_msgpack([])
        for query in ("kv.list", "catalog.nodes", "acl.tokens", "peering.list", "peering.for_peer", "config.list"):
            with pytest.raises(BadRequest, match="a peer cannot run"):
                await read(query)

        write = encode(ApplyRequest("request-1", msgspec.Raw(to_msgpack(KVSet("key", b"")))))
        server = await eu.leader()
        for method in {
            *server.rpc.methods.unary,
            *server.rpc.methods.streaming,
            *server.certificates.joining.unary,
            UPDATE,
        }:
            if method not in (messages.QUERY, messages.WATCH):
                body = encode(RemoteRequest("dc1", wire.APPLY, write)) if method == wire.REMOTE else write
                with pytest.raises(BadRequest, match="unknown method"):
                    await link.call(method, body, 5)
        with pytest.raises(Refused, match="can only be read"):
            await us.backend().peer("eu").apply(DeletePeering("other"))
        assert (await eu.request("GET", "/v1/kv/key")).status == 404

        # One peer's certificate does not open another's peering.
        with pytest.raises(Unreachable):  # noqa: PT012 - with TLS 1.3, either step can see the rejection
            stolen = await connect(other, row)
            await stolen.call(messages.QUERY, encode(PeerRequest("peering.exports")), 5)

        # A description that keeps changing is stored only a few times.
        describe, calls = OwnCluster.describe, []

        def flapping(own: OwnCluster, peering: Peering) -> PeerDescription:
            description = describe(own, peering)
            if own.local is not us.servers["server-1"].federation.local:
                return description
            calls.append(None)
            return replace(description, node_ca=description.node_ca + "\n" * len(calls))

        async def has_flapped() -> bool:
            versions.add((await eu.get("/v1/peering/us"))["ModifyIndex"])
            return len(calls) >= 40

        versions: set[int] = set()
        await has_flapped()
        with monkeypatch.context() as patch:
            patch.setattr("node.multicluster.links.heartbeat.INTERVAL_S", 0.02)
            patch.setattr(OwnCluster, "describe", flapping)
            await eventually(has_flapped, equals=True)
        assert 0 < len(versions) - 1 <= UPDATES_BURST

        # Deleting the peering closes the link, and a new one serves no queries.
        await us.stop()
        await eu.request("DELETE", "/v1/peering/us")
        with pytest.raises(Unreachable):
            await read("peering.exports")
        await us.start()
        await wait_for_state(us, "eu", "TERMINATED")

        # A token expires, and needs its secret.
        token = await generate_token(eu, "us", TTL="1h")
        forged = json.loads(base64.b64decode(token)) | {"EstablishmentSecret": "0" * 64}
        assert (await establish(us, "eu", base64.b64encode(json.dumps(forged).encode()).decode()))[0] == 403
        monkeypatch.setattr(
            establishing, "time", type("Clock", (), {"time": staticmethod(lambda: time.time() + 3601)})
        )
        assert "has expired" in (await establish(us, "eu", token))[1]
        await eventually(partial(other.get, "/v1/catalog/services?peer=eu"), equals={"secret": []})


def imported(value: Any, query: str = "health.service", index: int = 1) -> Any:
    data = encode(QueryReply(index, 1, True, 0, msgspec.Raw(to_msgpack(value))))
    return msgspec.msgpack.decode(import_reply(QueryRequest(query, {}), query, data).value)


def instance(address: str = "192.0.2.1", status: str = "passing", **fields: Any) -> InstanceHealth:
    service = replace(ServiceInstance("n", "api-1", "api", port=80), **fields)
    return InstanceHealth(Node("n", address), service, (Check("n", "c", status=status),))


def test_invalid_instances_are_dropped_or_repaired() -> None:
    invalid = [
        instance("http://x/"),
        instance("a\nb"),
        instance(port=70_000),
        instance(id="\x1b[2J"),
        instance(tags=("x" * 300_000,)),
    ]
    odd = instance(status="fine", weights=Weights(-1, 2**40), tagged_addresses={"wan": {"Address": 1}, "lan": []})
    (row,) = imported([*invalid, odd])
    assert (row["Checks"][0]["Status"], row["Service"]["TaggedAddresses"]) == ("critical", {})
    assert row["Service"]["Weights"] == {"Passing": 0, "Warning": 65535}


@pytest.mark.parametrize(
    ("value", "index", "problem"),
    [("text", 1, "Expected"), ([{}], 1, "missing"), ([None] * 20_001, 1, "more than"), ([], 2**64 - 1, "index")],
    ids=["type", "row", "rows", "index"],
)
def test_an_invalid_result_is_rejected(value: Any, index: int, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        imported(value, index=index)
