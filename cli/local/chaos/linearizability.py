"""A linearizability checker for register histories.

Wing and Gong's search (1993) with Lowe's memoization (2017): an operation may come next if it was invoked before any
remaining operation returned. States already visited (the set of operations done, and the value) are skipped.
Keys are independent objects, and linearizability is local (Herlihy & Wing, theorem 1), so each key is checked on its
own, which keeps the search small.

Pure: no I/O, no clock.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec

from cli.local.chaos.history import CAS, FOREVER, READ, WRITE, Operation

STEPS_MAX = 200_000
"""The step budget of the search for one key."""


class Verdict(msgspec.Struct, frozen=True):
    """The result for one key. When not ``linearizable``, ``stuck`` holds the candidate operations at the
    furthest point of the search, none of which could come next. ``undecided`` means that the step budget ran out.
    """

    key: str
    linearizable: bool
    operations: int
    undecided: bool = False
    stuck: tuple[Operation, ...] = ()


def _step(op: Operation, value: str | None) -> tuple[bool, str | None]:
    """Return whether ``op`` is possible while the register holds ``value``, and the value afterwards."""
    if op.kind == READ:
        return op.value == value, value
    if op.kind == WRITE:
        return True, op.value
    matches = op.expected == value
    if op.completed and op.succeeded != matches:
        return False, value
    return True, op.value if matches else value


def _candidates(ops: Sequence[Operation], done: int) -> list[int]:
    """Return the operations that may come next. ``ops`` is sorted by invocation; ``done`` is a bitmask over it."""
    candidates = []
    first_return_s = FOREVER
    first_pending = (~done & (done + 1)).bit_length() - 1
    for number in range(first_pending, len(ops)):
        op = ops[number]
        if op.invoked_s > first_return_s:
            break
        if not done >> number & 1:
            candidates.append(number)
            first_return_s = min(first_return_s, op.returned_s)
    return candidates


def _is_useful(op: Operation, value: str | None, observed: set[str | None], candidates: Iterable[Operation]) -> bool:
    """Return whether to try ``op`` now. One whose outcome is unknown may also happen later, or never.

    If no client saw the value of such a write, the write matters only as the reason for a failed cas, so it is tried
    only immediately before that cas. Trying it anywhere else would make the search exponential in the number of
    writes that fail during an outage.
    """
    if op.completed or op.value in observed:
        return True
    return any(o.kind == CAS and o.completed and not o.succeeded and o.expected == value for o in candidates)


def check_key(key: str, operations: Iterable[Operation]) -> Verdict:
    """Decide whether the operations on one key, which is initially absent, are linearizable."""
    ops = sorted((op for op in operations if op.kind != READ or op.completed), key=lambda op: op.invoked_s)
    observed = {op.value for op in ops if op.kind == READ} | {op.expected for op in ops if op.kind == CAS}
    stack: list[tuple[int, str | None]] = [(0, None)]
    visited = set(stack)
    max_depth = -1
    stuck: tuple[Operation, ...] = ()
    for _ in range(STEPS_MAX):
        if not stack:
            return Verdict(key, False, len(ops), stuck=stuck)
        done, value = stack.pop()
        candidates = _candidates(ops, done)
        if not any(ops[number].completed for number in candidates):
            return Verdict(key, True, len(ops))
        if done.bit_count() > max_depth:
            max_depth = done.bit_count()
            stuck = tuple(ops[number] for number in candidates)
        for number in reversed(candidates):
            possible, next_value = _step(ops[number], value)
            state = (done | 1 << number, next_value)
            is_new = possible and state not in visited
            if is_new and _is_useful(ops[number], value, observed, (ops[other] for other in candidates)):
                visited.add(state)
                stack.append(state)
    return Verdict(key, False, len(ops), undecided=True)


def check(operations: Iterable[Operation]) -> list[Verdict]:
    """Check each key separately.

    Stale reads have weaker guarantees, so they are excluded; see :func:`session_violations`.
    """
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for op in operations:
        if op.mode != "stale":
            by_key[op.register].append(op)
    return [check_key(key, ops) for key, ops in sorted(by_key.items())]


def session_violations(operations: Iterable[Operation]) -> list[str]:
    """Return violations of the guarantees that hold in every read mode.

    Every value must come from a real write to the same datacenter, and a key's index must never decrease for a client
    that reads through the same node. The exception is a stale read of another datacenter: it is served from a watch,
    which may be behind a read that crossed the link.
    """
    ops = list(operations)
    writes = {(op.key, op.value): op for op in ops if op.kind in (WRITE, CAS)}
    violations = []
    indexes: dict[tuple[str, str, str], int] = {}
    for op in sorted((op for op in ops if op.kind == READ and op.completed), key=lambda op: op.returned_s):
        write = writes.get((op.key, op.value))
        if op.value is not None and (write is None or write.invoked_s > op.returned_s):
            violations.append(f"{op.client} read {op.value!r} from {op.register}, which no client had written")
        elif op.value is not None and write is not None and write.datacenter != op.datacenter:
            violations.append(
                f"{op.client} read {op.value!r} from {op.register}, but that value was written to {write.datacenter}"
            )
        if op.mode == "stale" and op.is_remote:
            continue
        reader = (op.client, op.node, op.register)
        index = indexes.get(reader, 0)
        if op.index < index:
            violations.append(f"{op.client} at {op.node} saw index {index} of {op.register}, then {op.index}")
        indexes[reader] = max(index, op.index)
    return violations
