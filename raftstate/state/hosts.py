"""Commands and queries for stored join tokens, and for admitting and expelling hosts. Only servers write them."""

import datetime
from collections import Counter
from collections.abc import Iterable
from typing import Any, override

from msgspec.structs import replace

from raftstate.model.level_rules import Rules
from raftstate.model.levels import without_unused_fields
from raftstate.model.rows.acl import ANONYMOUS_ID, Token, expired
from raftstate.model.rows.hosts import (
    Host,
    StoredJoinToken,
    described_owner,
    expulsion_reason,
    host_id_in,
    host_pattern,
)
from raftstate.state import acl, catalog, certificate_authority
from raftstate.state import commands as c
from raftstate.state.certificate_authority import trust_domain_of
from raftstate.state.levels import rules_of
from raftstate.state.names import require_name
from raftstate.state.refusal import CONFLICT, INVALID, NOT_ADMITTED, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Group, Table, UndoLog, in_order

JOIN_TOKENS = ("join-tokens",)
BANS = ("host-bans",)
"""The watch key of changes that may make `is_banned` true."""
NAMES_MAX = 64
_UNKNOWN_TIME = "unknown"
_UNKNOWN = "name:"
"""Starts the ID of the row that bans a name whose certificates were never recorded."""


class JoinTokens(Table[str, StoredJoinToken]):
    """Join tokens by name."""

    name, row_type, keyed_by, since_level = "join-tokens", StoredJoinToken, "name", 3

    @override
    def digest_input(self, key: str, row: StoredJoinToken) -> Any:
        return without_unused_fields(row)


class Hosts(Table[str, Host]):
    """Hosts by ID, and by each of their names."""

    name, row_type, since_level = "hosts", Host, 3

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_name: dict[str, dict[str, Host]] = {}

    @override
    def digest_input(self, key: str, row: Host) -> Any:
        return without_unused_fields(row)

    @override
    def groups(self, row: Host) -> Iterable[Group[str, Host]]:
        return [(self.by_name, name) for name in dict.fromkeys(row.names)]

    def named(self, name: str) -> list[Host]:
        """Return the hosts that have or had a name."""
        return in_order(self.by_name.get(name, {}))


def is_banned(store: Store, host_id: str, name: str, *, is_server: bool = False) -> bool:
    """Whether a node certificate is banned: its host was expelled, or its name belongs to another host.

    A server's name is not checked: a follower that missed its replacement must accept the new one as leader.
    """
    hosts = store.of(Hosts)
    own = hosts.rows.get(host_id)
    if own is not None and own.expelled_at:
        return True
    if is_server or (own is not None and name in own.names):
        return False
    return any(other.join_token or other.expelled_at for other in hosts.by_name.get(name, {}).values())


def put_join_token(step: Step, command: c.AddJoinToken) -> bool:
    """Store a join token, and delete those that admit no more hosts."""
    token, tokens = command.token, step.store.of(JoinTokens)
    require_name(token.name, "join token name")
    for row in in_order(tokens.rows):
        if row.problem(command.now_s):
            step.remove(tokens, row.name, JOIN_TOKENS)
        elif row.name == token.name or row.id == token.id:
            raise Refused(
                CONFLICT, f"there is already a join token called {row.name}: revoke it, or use another name"
            )
    return step.put(tokens, token, JOIN_TOKENS)


def delete_join_token(step: Step, command: c.DeleteJoinToken) -> bool:
    """Delete a join token."""
    return step.remove(step.store.of(JoinTokens), command.name, JOIN_TOKENS)


def join_token_by_id(store: Store, id: int) -> StoredJoinToken | None:
    """Return the join token that a joining host names."""
    return next((row for row in store.of(JoinTokens).rows.values() if row.id == id), None)


def admit(step: Step, command: c.AdmitHost) -> bool:
    """Record a joining host. With a stored token, it inherits nothing from a previous host of that name."""
    require_name(command.id, "host id")
    require_name(command.node, "node name")
    host = Host(command.id, (command.node,))
    if command.join_token_id:
        token = join_token_by_id(step.store, command.join_token_id)
        if token is None or token.problem(command.now_s):
            raise Refused(NOT_ADMITTED, f"this join token {token.problem(command.now_s) if token else 'was revoked'}")
        step.put(step.store.of(JoinTokens), replace(token, uses=token.uses + 1), JOIN_TOKENS)
        host = replace(host, join_token=token.name, node_prefix=token.node_prefix, ephemeral=token.ephemeral)
        _release_name(step, command.node)
    for row in command.acl_tokens:
        acl.upsert(step, c.UpsertToken(row))
    return step.put(step.store.of(Hosts), host, BANS)


def _release_name(step: Step, name: str) -> None:
    """Expel the hosts that use a name. A node may get the certificates of the services that are registered on it."""
    hosts = step.store.of(Hosts)
    for host in hosts.named(name):
        if host.id.startswith(_UNKNOWN):
            step.remove(hosts, host.id)
        elif host.names[-1] == name:
            _ban(step, host)
        else:
            step.put(hosts, replace(host, names=tuple(other for other in host.names if other != name)))
    catalog.deregister_node(step, c.DeregisterNode(name))


def record(step: Step, command: c.RecordHost) -> bool:
    """Record the name in a host's certificate, and the new name for which it requests one."""
    require_name(command.id, "host id")
    require_name(command.node, "node name")
    hosts = step.store.of(Hosts)
    if is_banned(step.store, command.id, command.node, is_server=command.is_server):
        raise Refused(NOT_ADMITTED, f"{command.node} was expelled")
    host = hosts.rows.get(command.id) or Host(command.id)
    names = host.names if command.node in host.names else (*host.names, command.node)
    if new_name := command.new_name:
        if not new_name.startswith(host.node_prefix):
            raise Refused(
                NOT_ADMITTED, f"this host's join token allows only names that start with {host.node_prefix}"
            )
        if any(row.join_token and not row.expelled_at and row.id != host.id for row in hosts.named(new_name)):
            raise Refused(CONFLICT, f"the name {new_name} belongs to another host: if it is gone, expel it first")
        names = (*(name for name in names if name != new_name), new_name)
    if len(names) > NAMES_MAX:
        raise Refused(INVALID, f"this host has had {NAMES_MAX} names: join it again with an empty data directory")
    return step.put(hosts, replace(host, names=names))


def expel(step: Step, command: c.ExpelHost) -> dict[str, Any]:
    """Ban the hosts that have or had a name, revoke their credentials, and remove their nodes."""
    require_name(command.node, "node name")
    store, hosts = step.store, step.store.of(Hosts)
    found = {host.id: host for host in hosts.named(command.node)}
    for id in command.ids:
        require_name(id, "host id")
        found.setdefault(id, hosts.rows.get(id) or Host(id, (command.node,)))
    live = [host for host in in_order(found) if not host.expelled_at]
    live = live if found else [Host(_UNKNOWN + command.node, (command.node,))]
    tokens_before = len(store.tokens.rows)
    for host in live:
        _ban(step, replace(host, ephemeral=False))  # an operator's ban is never forgotten
    names = {command.node, *(name for host in live for name in host.names)}
    names = {name for name in names if all(host.expelled_at for host in hosts.named(name))}
    for token in in_order(store.tokens.rows):
        if _is_agent_token(token, names):
            acl.delete(step, c.DeleteToken(token.accessor_id))
    instances = [row.id for name in sorted(names) for row in in_order(store.services.by_node.get(name, {}))]
    for name in sorted(names):
        catalog.deregister_node(step, c.DeregisterNode(name))
    return {
        "Names": sorted(names),
        "Instances": instances,
        "Tokens": tokens_before - len(store.tokens.rows),
        "JoinTokens": sorted({host.join_token for host in found.values() if host.join_token}),
    }


def ephemeral_host(store: Store, node: str) -> Host | None:
    """Return the ephemeral host that has this name now."""
    hosts = store.of(Hosts).named(node)
    return next((host for host in hosts if host.ephemeral and not host.expelled_at and host.names[-1] == node), None)


def unregistered_ephemeral_nodes(store: Store) -> set[str]:
    """Return the names of the ephemeral hosts that have left the catalog, or have never reached it."""
    hosts = (host for host in store.of(Hosts).rows.values() if host.ephemeral and not host.expelled_at)
    return {host.names[-1] for host in hosts if not any(name in store.nodes.rows for name in host.names)}


def expel_ephemeral(step: Step, command: c.ExpelEphemeralHost) -> bool:
    """Ban a node's ephemeral host, revoke its credentials, and remove the node."""
    host = ephemeral_host(step.store, command.node)
    if host is None:
        return False
    _ban(step, host, has_leaves=command.has_leaves)
    catalog.deregister_node(step, c.DeregisterNode(command.node))
    return True


def forget(step: Step, command: c.ForgetHost) -> bool:
    """Delete a host's row."""
    return step.remove(step.store.of(Hosts), command.id)


def _is_agent_token(token: Token, names: set[str]) -> bool:
    """Whether a token grants nothing but the node identities of these nodes."""
    others = token.policies or token.roles or token.service_identities or token.templated_policies
    return (
        bool(token.node_identities) and not others and all(item.node_name in names for item in token.node_identities)
    )


def _ban(step: Step, host: Host, *, has_leaves: bool = True) -> None:
    if not host.expelled_at:
        step.put(step.store.of(Hosts), replace(host, expelled_at=step.at or _UNKNOWN_TIME), BANS)
        if has_leaves:
            _revoke_leaves(step, [host])
        _delete_tokens(step, [host])


def _revoke_leaves(step: Step, hosts: Iterable[Host]) -> None:
    for host in hosts:
        if _is_host_id(host.id):
            reason = expulsion_reason("".join(host.names[-1:]))
            certificate_authority.revoke(step, c.Revoke("serial", host_pattern(host.id), reason=reason))


def _is_revoked(store: Store, host: Host) -> bool:
    return _is_host_id(host.id) and ("serial", "", host_pattern(host.id)) in store.revocations.rows


def _delete_tokens(step: Step, hosts: Iterable[Host]) -> None:
    ids = {host.id for host in hosts if _is_host_id(host.id)}
    for accessor_id in sorted(accessor for id in ids for accessor in step.store.tokens.by_host_id.get(id, ())):
        acl.delete(step, c.DeleteToken(accessor_id))


def _is_host_id(id: str) -> bool:
    return len(id) == 16 and set(id) <= set("0123456789abcdef") and id.strip("0") != ""


def keep_hosts(step: Step, replaced: Store, saved_rules: Rules) -> None:
    """Keep the current hosts and their credentials when a backup is restored: it neither readmits nor bans any."""
    hosts, current = step.store.of(Hosts), in_order(replaced.of(Hosts).rows)
    if rules_of(replaced).records_every_host and not saved_rules.records_every_host:
        for id, node in unrecorded_hosts(step.store).items():
            step.put(hosts, Host(id, (node,)))
    for host in current:
        step.put(hosts, host, BANS)
    expelled = [host for host in current if host.expelled_at]
    # Every proxy gets the revocations, and a pool may have had thousands of hosts.
    needs_revocation = [host for host in expelled if not host.ephemeral or _is_revoked(replaced, host)]
    _revoke_leaves(step, needs_revocation)
    _delete_tokens(step, expelled)
    for name in sorted({name for host in expelled for name in host.names} - replaced.nodes.rows.keys()):
        if all(host.expelled_at for host in hosts.named(name)):
            catalog.deregister_node(step, c.DeregisterNode(name))
    _keep_acl_tokens(step, replaced)
    if trust_domain_of(step.store) == trust_domain_of(replaced):  # a rebuilt cluster needs the backup's
        join_tokens = step.store.of(JoinTokens)
        for name in sorted(join_tokens.rows):
            step.remove(join_tokens, name, JOIN_TOKENS)
        for row in in_order(replaced.of(JoinTokens).rows):
            step.put(join_tokens, row, JOIN_TOKENS)


def _keep_acl_tokens(step: Step, replaced: Store) -> None:
    """Give the hosts to which this cluster has issued ACL tokens exactly those that they have now."""
    kept = [row for row in in_order(replaced.tokens.rows) if token_owner(replaced, row)]
    ids = {host_id_in(row.accessor_id) for row in kept}
    ids |= {host.id for host in replaced.of(Hosts).rows.values() if host.join_token}
    hashes = {row.secret_hash for row in kept}
    for row in in_order(step.store.tokens.rows):
        if row.accessor_id != ANONYMOUS_ID and (host_id_in(row.accessor_id) in ids or row.secret_hash in hashes):
            acl.delete(step, c.DeleteToken(row.accessor_id))
    for row in kept:
        acl.store_token(step, row)


def token_owner(store: Store, token: Token) -> str:
    """Return the node of the host whose ID starts a token's accessor ID; empty if it is not a host's token."""
    if not rules_of(store).records_every_host:
        return described_owner(token.description)
    host = store.of(Hosts).rows.get(host_id_in(token.accessor_id))
    return host.names[-1] if host is not None and host.names else ""


def ids_with_tokens(store: Store, node: str) -> set[str]:
    """Return the IDs of the hosts that have ACL tokens under a name."""
    return {host_id_in(row.accessor_id) for row in store.tokens.rows.values() if token_owner(store, row) == node}


def unrecorded_hosts(store: Store) -> dict[str, str]:
    """Return, by ID, the nodes that are known only from their tokens' descriptions; see ``records_every_host``.

    A server was issued two tokens. One whose ID has nothing in common with any other, such as a clone, is a user's.
    """
    counts = Counter(map(host_id_in, store.tokens.rows))
    nodes = {}
    for token in in_order(store.tokens.rows):
        id = host_id_in(token.accessor_id)
        node = described_owner(token.description)
        if node and counts[id] > 1 and _is_host_id(id) and id not in store.of(Hosts).rows:
            nodes[id] = node
    return nodes


def latest_expulsion(store: Store) -> datetime.datetime:
    """Return when a host was last expelled; the epoch if that is not known."""
    times = {host.expelled_at for host in store.of(Hosts).rows.values()} - {"", _UNKNOWN_TIME}
    return datetime.datetime.fromisoformat(max(times, default="1970-01-01T00:00:00Z"))


def revocations_before(store: Store, time: datetime.datetime) -> list[str]:
    """Return the revoked serial patterns of the hosts that were expelled before a time."""
    revoked = (host for host in store.of(Hosts).rows.values() if host.expelled_at and _is_revoked(store, host))
    return [host_pattern(host.id) for host in revoked if expired(host.expelled_at, time)]


def ephemeral_hosts_before(store: Store, time: datetime.datetime) -> list[Host]:
    """Return the ephemeral hosts that were expelled before a time."""
    hosts = store.of(Hosts).rows.values()
    return [host for host in hosts if host.ephemeral and host.expelled_at and expired(host.expelled_at, time)]


def bans(store: Store) -> ReadResult:
    """Nothing; its index changes whenever a certificate may have been banned."""
    return store.result(None, BANS)
