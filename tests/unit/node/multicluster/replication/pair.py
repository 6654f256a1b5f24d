"""Two state machines, and replication between them without any I/O."""

from typing import Any

from node.backend.acl.tokens import hash_secret
from node.multicluster.replication import diff
from raftstate.model.rows.acl import Policy, Token
from raftstate.model.rows.replication import ObjectKey, Primary, ReplicationState
from raftstate.state import commands as c
from raftstate.state.global_objects import global_keys, global_row
from raftstate.state.machine import Applied
from tests.support.state.log import Log

FOLLOWING = ReplicationState(Primary("dc1", origin="dc1"), is_secondary=True, source_cluster="one")


def token(name: str, **fields: Any) -> c.UpsertToken:
    return c.UpsertToken(Token(name, hash_secret(name), **fields))


def policy(id: str, name: str = "", rules: str = "") -> c.UpsertPolicy:
    return c.UpsertPolicy(Policy(id, name or id, rules=rules))


def objects_of(log: Log) -> dict[ObjectKey, Any]:
    store = log.machine.store
    return {key: global_row(store, key) for key in global_keys(store)}


def changes_for(secondary: Log, primary: Log, since: int = 0) -> dict[ObjectKey, Any]:
    """Return what differs: among the objects that changed after an index, or among all."""
    source, store = primary.machine.store, secondary.machine.store
    keys = source.global_changes.since(since, source.index) if since else {*global_keys(source), *global_keys(store)}
    assert keys is not None
    return diff.differences(store, {key: global_row(source, key) for key in keys}, keys)


def replicate(secondary: Log, primary: Log, since: int = 0, bytes_max: int = 1 << 20) -> list[Applied]:
    results = []
    for batch in diff.batches(changes_for(secondary, primary, since), bytes_max):
        results.append(secondary.apply(c.ReplicateObjects(batch, secondary.ask("replication.state").index)))
        assert results[-1].value is True, results[-1]
    return results


def new_secondary() -> Log:
    log = Log()
    log.do(c.KVSet("indexes/differ", b""))
    log.do(c.SetReplicationState(FOLLOWING))
    return log
