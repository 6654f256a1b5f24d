"""Transactions: up to 128 operations, applied atomically. Verbs and error messages follow Consul's ``/v1/txn``."""

from collections.abc import Callable
from typing import Any

import msgspec

from raftstate.model.rows.kv import RESERVED_PREFIX, KVEntry
from raftstate.state import catalog, kv
from raftstate.state.commands import (
    TXN_OPERATIONS_MAX,
    KVCas,
    KVDelete,
    KVDeleteTree,
    KVLock,
    KVSet,
    KVUnlock,
    Txn,
    TxnCheck,
    TxnKV,
    TxnNode,
    TxnOp,
    TxnService,
    describe_row,
)
from raftstate.state.levels import rules_of
from raftstate.state.refusal import INVALID, TOO_LARGE, Refused
from raftstate.state.step import Step, to_plain
from raftstate.state.stored_names import with_stored_nodes
from raftstate.state.table import undo
from raftstate.state.txn_messages import reported_text

Results = list[dict[str, Any]]
KEY_READS = frozenset({"get", "get-or-empty", "check-session", "check-unlocked", "check-index", "check-not-exists"})
"""The verbs of `read_key`."""


class ConditionFailed(Exception):
    """An operation's condition does not hold."""


OLDER_OPERATIONS_MAX = 64
"""The limit without the rule ``allows_large_transactions``."""


def txn(step: Step, command: Txn) -> dict[str, Any]:
    """Run the operations in order; when any fails, none takes effect and every failure is reported."""
    rules = rules_of(step.store)
    limit = TXN_OPERATIONS_MAX if rules.allows_large_transactions else OLDER_OPERATIONS_MAX
    if len(command.ops) > limit:
        raise Refused(TOO_LARGE, f"Transaction contains too many operations ({len(command.ops)} > {limit}): split it")
    results: Results = []
    errors: list[dict[str, Any]] = []
    for number, op in enumerate(with_stored_nodes(step.store, command).ops):
        try:
            results.extend(_run(step, op))
        except Refused as refused:
            errors.append({"OpIndex": number, "What": reported_text(refused, rules)})
        except ConditionFailed as failed:
            errors.append({"OpIndex": number, "What": str(failed)})
    if errors:
        undo(step.store.undo_log)
        step.discard()
        return {"Results": None, "Errors": errors}
    return {"Results": results, "Errors": None}


def _run(step: Step, op: TxnOp) -> Results:
    match op:
        case TxnKV():
            return _run_kv(step, op)
        case TxnNode():
            return _run_node(step, op)
        case TxnService():
            return _run_service(step, op)
        case TxnCheck():
            return _run_check(step, op)


def _run_kv(step: Step, op: TxnKV) -> Results:
    rows, key = step.store.kv.rows, op.key
    if op.verb in KEY_READS:
        return read_key(op, rows.get(key))
    match op.verb:
        case "set":
            kv.kv_set(step, KVSet(key, op.value, op.flags))
        case "cas":
            if not kv.kv_cas(step, KVCas(key, op.value, op.index, op.flags)):
                raise ConditionFailed(f'failed to set key "{key}", index is stale')
        case "lock":
            if not kv.kv_lock(step, KVLock(key, op.value, op.session, op.flags)):
                raise ConditionFailed(f'failed to lock key "{key}", lock is already held')
        case "unlock":
            if not kv.kv_unlock(step, KVUnlock(key, op.value, op.session, op.flags)):
                raise ConditionFailed(
                    f'failed to unlock key "{key}", lock isn\'t held, or is held by another session'
                )
        case "delete":
            kv.kv_delete(step, KVDelete(key))
            return []
        case "delete-cas":
            if not kv.kv_delete(step, KVDelete(key, op.index)):
                raise ConditionFailed(f'failed to delete key "{key}", index is stale')
            return []
        case "delete-tree":
            kv.kv_delete_tree(step, KVDeleteTree(key, RESERVED_PREFIX if RESERVED_PREFIX.startswith(key) else ""))
            return []
        case "get-tree":
            return [_kv_result(rows[subkey], with_value=True) for subkey in step.store.kv.order.with_prefix(key)]
        case _:
            raise Refused(INVALID, f'unknown KV verb "{op.verb}"')
    return [_kv_result(rows[key], with_value=False)]


def read_key(op: TxnKV, entry: KVEntry | None) -> Results:
    """Read or check one key, given its entry. Raises ConditionFailed."""
    key = op.key
    match op.verb:
        case "get":
            return [_kv_result(_existing(entry, key), with_value=True)]
        case "get-or-empty":
            return [_kv_result(entry or KVEntry(0, key, 0, None), with_value=True)]
        case "check-session":
            if _existing(entry, key).session != op.session:
                raise ConditionFailed(f'failed session check for key "{key}", current session is not "{op.session}"')
        case "check-unlocked":
            if _existing(entry, key).session:
                raise ConditionFailed(f'failed session check for key "{key}", it is locked')
        case "check-index":
            if _existing(entry, key).modify_index != op.index:
                raise ConditionFailed(f'failed index check for key "{key}", current modify index is not {op.index}')
        case "check-not-exists":
            if entry is not None:
                raise ConditionFailed(f'key "{key}" exists')
            return []
    return [_kv_result(_existing(entry, key), with_value=False)]


def _existing(entry: KVEntry | None, key: str) -> KVEntry:
    if entry is None:
        raise ConditionFailed(f'key "{key}" doesn\'t exist')
    return entry


def _kv_result(entry: KVEntry, *, with_value: bool) -> dict[str, Any]:
    row = entry if with_value else msgspec.structs.replace(entry, value=None)
    return {"KV": to_plain(row)}


def _run_node(step: Step, op: TxnNode) -> Results:
    rows, name = step.store.nodes.rows, op.node.node
    if not name and op.node.id:
        name = step.store.nodes.name_by_id.get(op.node.id, "")

    return _run_row(
        step, op, "Node", f'node "{name}"', lambda: rows.get(name),
        lambda: catalog.put_node(step, op.node, external=True), lambda: catalog.remove_node(step, name),
    )  # fmt: skip


def _run_service(step: Step, op: TxnService) -> Results:
    rows = step.store.services.rows
    key = (op.service.node, op.service.id or op.service.service)
    return _run_row(
        step, op, "Service", describe_row(op), lambda: rows.get(key),
        lambda: catalog.put_service(step, op.service), lambda: catalog.remove_service(step, rows[key]),
    )  # fmt: skip


def _run_check(step: Step, op: TxnCheck) -> Results:
    rows, key = step.store.checks.rows, (op.check.node, op.check.check_id)
    return _run_row(
        step, op, "Check", describe_row(op), lambda: rows.get(key),
        lambda: catalog.put_check(step, op.check), lambda: catalog.remove_check(step, rows[key]),
    )  # fmt: skip


def _run_row(
    step: Step, op: TxnNode | TxnService | TxnCheck, kind: str, what: str,
    current: Callable[[], Any], put: Callable[[], None], remove: Callable[[], None],
) -> Results:  # fmt: skip
    row = current()
    match op.verb:
        case "get":
            if row is None:
                raise ConditionFailed(f"{what} doesn't exist")
        case "set":
            put()
        case "cas":
            if (row.modify_index if row is not None else 0) != op.index:
                raise ConditionFailed(f"failed to set {what}, index is stale")
            put()
        case "delete" | "delete-cas":
            is_stale = rules_of(step.store).delete_cas_needs_row if row is None else row.modify_index != op.index
            if op.verb == "delete-cas" and is_stale:
                raise ConditionFailed(f"failed to delete {what}, index is stale")
            if row is not None:
                remove()
            return []
        case _:
            raise Refused(INVALID, f'unknown {kind} verb "{op.verb}"')
    return [{kind: to_plain(current())}]
