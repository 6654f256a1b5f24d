"""Whom an expulsion refuses or removes, and what it warns of."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, call

import pytest

from node.backend.protocol.host_rpcs import Expel
from node.errors import Refused
from node.security.join_port.admission import JoinPolicy
from node.security.join_port.secret import PUBLIC_JOIN_KEY
from node.security.tls.contexts import Peer
from node.server.hosts.expulsion import SERVER_SERVICE, Expulsion, tokenless_way_back
from raftstate.model.rows.catalog import Node, ServiceInstance
from raftstate.state import commands as c
from tests.support.api.local_backend import LocalBackend


async def expel(name: str, *, role: str = "client", force: bool = False) -> tuple[str, list]:
    """Return the warnings, and what Raft was asked to do. ``role`` is that of the node's open connection."""
    state = LocalBackend()
    for node, service in (("plain", "web"), ("former", SERVER_SERVICE)):
        await state.apply(c.CatalogRegister(Node(node, "10.0.0.1"), ServiceInstance(node, service, service)))
    backend = SimpleNamespace(replica=AsyncMock(id="id-1"), apply=state.apply)
    nodes = SimpleNamespace(store=state.machine.store, server_names=lambda: {"id-1": "leader", "id-2": "follower"})
    connection = SimpleNamespace(peer=Peer(name, role, "dc1", "a" * 16))
    result = await Expulsion(backend, nodes, lambda: [connection], lambda: JoinPolicy(b"key")).expel(
        Expel(name, force)
    )
    backend.replica.reads.barrier.assert_awaited_once()
    return " ".join(result["Warnings"]), backend.replica.membership.mock_calls


async def test_the_leader_and_an_unknown_node_are_refused() -> None:
    for name, error in (("leader", "is the leader"), ("unknown", "no node called")):
        with pytest.raises(Refused, match=error):
            await expel(name)


async def test_a_server_leaves_raft_if_the_others_have_a_quorum_or_by_force() -> None:
    assert (await expel("plain"))[1] == []
    assert (await expel("follower"))[1] == [call.require_quorum_without("id-2"), call.remove("id-2", force=False)]
    assert (await expel("follower", force=True))[1] == [call.remove("id-2", force=True)]


async def test_any_sign_of_having_been_a_server_is_warned_of() -> None:
    for name, role in (("follower", "client"), ("former", "client"), ("plain", "server")):
        assert "was a server" in (await expel(name, role=role))[0]
    warnings, _ = await expel("plain")
    assert [text in warnings for text in ("was a server", "stateless", "Run `lictor secure`")] == [False, True, True]


def test_an_acl_token_does_not_count_as_an_open_door() -> None:
    assert "its TLS certificate" in tokenless_way_back(JoinPolicy(PUBLIC_JOIN_KEY, certified=True, auto_encrypt=True))
