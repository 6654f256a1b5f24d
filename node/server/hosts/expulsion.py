"""Expels hosts, and keeps banned certificates off a server's RPC port."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable

from node.backend.protocol.host_rpcs import Expel, Expelled
from node.backend.rpc.server import ServerConnection
from node.backend.selection.server_names import SERVER_SERVICE
from node.config.settings import CLIENT, SERVER
from node.errors import NodeError, Refused
from node.security.join_port.admission import JoinPolicy, Proof
from node.security.join_port.secret import PUBLIC_JOIN_KEY
from node.security.tls.contexts import Peer
from node.server.backend.backend import ServerBackend
from node.server.membership.known_nodes import KnownNodes
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.rows.cluster_keys import DONE
from raftstate.state import hosts
from raftstate.state.cluster_keys import key_state
from raftstate.state.commands import ExpelHost
from raftstate.state.table import in_order

log = logging.getLogger("lictor.certificates")

WATCH_WAIT_S = 300.0
RETRY_S = 0.5


class Expulsion:
    """One server's part in expelling hosts."""

    def __init__(
        self,
        backend: ServerBackend,
        nodes: KnownNodes,
        connections: Callable[[], Iterable[ServerConnection]],
        policy: Callable[[], JoinPolicy],
    ) -> None:
        """``connections``: the open RPC connections. ``policy``: which hosts can join without a token."""
        self._backend = backend
        self._nodes = nodes
        self._connections = connections
        self._policy = policy

    def is_banned(self, peer: Peer) -> bool:
        """Whether a node's certificate must be rejected."""
        return hosts.is_banned(self._nodes.store, peer.host_id, peer.node, is_server=peer.role == SERVER)

    async def close_banned(self) -> None:
        """Close connections as soon as their certificates are banned. Runs forever."""
        index = 0
        for _ in rounds():
            try:
                result = await self._backend.query(
                    "hosts.bans", {}, mode="stale", min_index=index, wait_s=WATCH_WAIT_S
                )
                index = max(result.index, 1)
            except NodeError, RaftError:
                await asyncio.sleep(RETRY_S)
            for connection in self._connections():
                if self.is_banned(connection.peer):
                    log.warning("rpc: closing the connection of %s, which was expelled", connection.peer.node)
                    connection.abort()

    async def expel(self, request: Expel) -> Expelled:
        """Expel a host. Runs on the leader. Raises Refused."""
        replica = self._backend.replica
        store = self._nodes.store
        node = request.node
        await replica.reads.barrier("default")
        raft_id = next((id for id, name in self._nodes.server_names().items() if node in (id, name)), "")
        if raft_id and not request.force:
            await replica.membership.require_quorum_without(raft_id)
        if raft_id == replica.id:
            raise Refused(f"{node} is the leader: run `lictor operator raft transfer-leader` first", http_status=409)
        ids = hosts.ids_with_tokens(store, node)
        if raft_id:  # a renamed server has its credentials under its Raft ID, and its catalog node under its new name
            node = self._nodes.server_names().get(raft_id, node)
            ids |= hosts.ids_with_tokens(store, raft_id)
            ids |= {host.id for host in store.of(hosts.Hosts).named(raft_id)}
        if not (raft_id or ids or node in store.nodes.rows or store.of(hosts.Hosts).named(node)):
            raise Refused(f"there is no node called {node}: see `lictor members`", http_status=404)
        peers = [item.peer for item in self._connections() if item.peer.node in (node, raft_id)]
        has_served = any(row.node == node for row in store.services.by_name.get(SERVER_SERVICE, {}).values())
        command = ExpelHost(node, tuple(sorted(ids | {peer.host_id for peer in peers})))
        result = (await self._backend.apply(command)).unwrap()
        if raft_id:
            await replica.membership.remove(raft_id, force=request.force)
        log.warning("node CA: %s was expelled", node)
        warnings = self._ways_back(result["JoinTokens"])
        if raft_id or has_served or any(peer.role == SERVER for peer in peers):
            warnings.append(
                f"{node} was a server, so it has the cluster key and the keys of both CAs, and can issue itself new "
                "certificates. If you do not trust it, rotate them: see docs/concepts/security.md"
            )
        return {
            "Names": result["Names"],
            "Instances": result["Instances"],
            "Tokens": result["Tokens"],
            "Warnings": warnings,
        }

    def _ways_back(self, used_tokens: list[str]) -> list[str]:
        """Return how an expelled host could join again, each with the remedy."""
        warnings = [
            f"its join token {row.name} can admit it again. Run: lictor join-token revoke {row.name}"
            for row in in_order(self._nodes.store.of(hosts.JoinTokens).rows)
            if row.name in used_tokens and not row.problem(time.time())
        ]
        if not used_tokens:
            warnings.append(
                "if it joined with a stateless join token, it can join again until that expires, after at most 168 "
                "hours. To end all stateless tokens now, run: lictor operator keys rotate"
            )
        is_secured = key_state(self._nodes.store).secure_step == DONE
        return warnings + list(filter(None, [tokenless_way_back(self._policy(), is_secured=is_secured)]))


def tokenless_way_back(policy: JoinPolicy, *, is_secured: bool = False) -> str:
    """Return how a host can join without a join token, and the remedy; empty if it cannot."""
    if not policy.key or policy.refusal(CLIENT, Proof(CLIENT, True)):
        return ""
    new_key = "set a new `encrypt` key from `lictor keygen` on all hosts, and restart the servers"
    if policy.key != PUBLIC_JOIN_KEY:
        first = "To prevent that," if is_secured else "Run `lictor secure`, then"
        credentials = "the `encrypt` key"
        if policy.refusal(CLIENT, Proof()):
            credentials += " and its TLS certificate"
        return f"if it has {credentials}, it can join again. {first} {new_key}"
    if policy.refusal(CLIENT, Proof("", False)):
        return f"its TLS certificate from the Consul configuration can admit it again. To prevent that, {new_key}"
    return f"any host that reaches the servers can join again. To prevent that, {new_key}"
