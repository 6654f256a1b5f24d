"""The list of sealed fields is complete, and a restore keeps the keys that are in use."""

from collections.abc import Iterator

from msgspec import inspect

from raftstate.entries.key_material import SECRET_FIELDS
from raftstate.model.rows.acl import Token
from raftstate.model.rows.certificates import CARoot
from raftstate.model.rows.cluster_keys import DONE, MESH_CA, NODE_CA_KEY, KeyState
from raftstate.state import commands as c
from raftstate.state.cluster_keys import key_state
from raftstate.state.machine import StateMachine
from raftstate.state.sealed import SEALED_FIELDS, sealed_values
from tests.support.state.log import Log

NOT_SEALED = {
    ("cluster-keys", "recovery_key"),
    ("cluster-keys", "escrow"),
    ("cluster-keys", "join_key_escrow"),
    ("requests", "fingerprint"),
}
"""The binary fields that hold no ciphertext of the cluster key."""


def binary_fields(form: inspect.Type, path: str = "") -> Iterator[str]:
    match form:
        case inspect.BytesType():
            yield path
        case inspect.StructType():
            for field in form.fields:
                name = f"{path}.{field.name}".lstrip(".")
                yield from [name] if "sealed" in field.name else binary_fields(field.type, name)
        case inspect.UnionType(types=parts) | inspect.TupleType(item_types=parts):
            for part in parts:
                yield from binary_fields(part, path)
        case (
            inspect.VarTupleType(item_type=item)
            | inspect.ListType(item_type=item)
            | inspect.DictType(value_type=item)
        ):
            yield from binary_fields(item, path)


def test_every_binary_field_is_listed_as_sealed_or_as_not_sealed() -> None:
    tables = StateMachine().store.tables()
    found = {(table.name, path) for table in tables for path in binary_fields(inspect.type_info(table.row_type))}
    listed = {(field.table.name, field.field) for field in SEALED_FIELDS if field.kind not in SECRET_FIELDS}
    assert found - NOT_SEALED == listed, "a key rotation must seal these again: add them to SEALED_FIELDS"
    assert SECRET_FIELDS.keys() <= {field.kind for field in SEALED_FIELDS}


def test_a_secret_that_was_changed_meanwhile_is_not_overwritten() -> None:
    log = Log()
    for id in ("a", "b"):
        log.do(c.UpsertToken(Token(id, id * 64, sealed_secret=b"old")))
    log.do(c.UpsertToken(Token("b", "c" * 64, sealed_secret=b"changed")))
    applied = log.apply(c.Reseal(tuple(("ACL token", id, b"old", b"new") for id in ("a", "b", "deleted"))))
    assert applied.value == 1
    assert ("token", "a") in applied.touched
    assert {value.id: value.data for value in sealed_values(log.machine.store)} == {"a": b"new", "b": b"changed"}


def cluster(name: str, state: KeyState | None) -> Log:
    log = Log()
    log.do(c.AddCARoot(CARoot(f"{name}-root", "root", "pem"), b"sealed", make_active=True))
    log.do(c.KVSet(NODE_CA_KEY, name.encode()))
    if state is not None:
        log.do(c.SetKeyState(state))
    return log


def restore(backup: Log, into: Log) -> KeyState:
    restorer = into.machine.restorer()
    for chunk in backup.machine.snapshot():
        restorer.feed(chunk)
    restorer.finish(into.index + 1)
    return key_state(into.machine.store)


def test_an_old_backup_does_not_undo_secure() -> None:
    secured = cluster("new", KeyState("k2", recovery_key=b"r", secure_step=DONE))
    state = restore(cluster("old", None), secured)
    assert (state.active, state.recovery_key) == ("k2", b"r")
    assert (state.secure_step, state.replaces) == (MESH_CA, ("old-root",))
    assert secured.machine.store.kv.rows[NODE_CA_KEY].value == b"new"


def test_a_rebuilt_cluster_is_secured_only_if_it_has_the_backups_key() -> None:
    backup = cluster("old", KeyState("k2", recovery_key=b"r", secure_step=DONE))
    for own, step in ((None, DONE), (KeyState("k2"), DONE), (KeyState("derived"), "")):
        state = restore(backup, cluster("new", own))
        assert (state.secure_step, state.recovery_key) == (step, b"r")
