"""Runs a sequence on two products, finds where they differ, and shrinks the sequence.

Each response must equal what the table makes of the reference's. After a write, so must the stored state, and
Lictor's watches must have woken. Once the states differ, both are erased and the sequence goes on. The wording of
errors is not compared.
"""

import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Any

from tests.support.consul.differential.difference import Difference
from tests.support.consul.differential.normal_form import identity
from tests.support.consul.differential.product import Product, Tangled
from tests.support.consul.differential.reference import Deliberate
from tests.support.consul.differential.steps import Json, Step
from tests.support.consul.differential.watch import Watch

Start = Callable[[], Product]
"""Starts an empty agent, in place of the previous one."""
WATCHES_MAX = 5
LAGS_S = (0.02, 0.1, 0.5)
"""DNS, cached reads and the catalog's copy of an agent's services may lag, so they are read after each pause."""
_GENERATED_NAME = re.compile(r"^(web|db|[icnmv]\d)|:", re.IGNORECASE)
_NEVER_BLOCKS = re.compile("agent|query ex|verdict")


def mismatches(expected: Any, actual: Any, at: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield each place where two values differ, with both parts."""
    if expected == actual:
        return
    if isinstance(expected, dict) and isinstance(actual, dict):
        if expected.get("status") != actual.get("status"):
            yield f"{at}{expected['status']} -> {actual['status']}", expected, actual
            return
        for name in sorted({*expected, *actual}):
            general = "*" if _GENERATED_NAME.search(name) else name
            yield from mismatches(expected.get(name), actual.get(name), f"{at}.{general}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        first = list(map(identity, expected))
        second = list(map(identity, actual))
        if first != second and sorted(first) == sorted(second):
            yield f"{at} order", first, second
            expected = sorted(expected, key=identity)
            actual = sorted(actual, key=identity)
        for one, other in zip(expected, actual, strict=True):
            yield from mismatches(one, other, at)
    else:
        yield f"{at} {_how(expected, actual)}", expected, actual


def _how(expected: Any, actual: Any) -> str:
    first, second = (len(value) if isinstance(value, list) else value is not None for value in (expected, actual))
    if first != second:
        return "extra" if first < second else "missing"
    return "spelling" if str(expected).lower() == str(actual).lower() else "differs"


class Comparison:
    def __init__(
        self, new_reference: Start, new_lictor: Start, table: Sequence[Deliberate], thread: Executor
    ) -> None:
        """``thread`` calls the reference, so that both products work at once."""
        self._thread = thread
        self._start_reference = new_reference
        self._new_lictor = new_lictor
        self.counts = Counter[str]()
        """Steps, erasures, and the uses of each row of the table."""
        self._table = table
        self.reference = self._new_reference()
        self.lictor = new_lictor()
        self._watches: list[Watch] = []
        self._done: list[Step] = []

    def _new_reference(self) -> Product:
        product = self._start_reference()
        product.use_table(self._table, self.counts)
        return product

    def play(self, steps: Sequence[Step]) -> list[Difference]:
        """Return the differences."""
        self._done = []
        self._erase()
        is_limited = any(step.is_limited for step in steps)
        if is_limited and [step.path for step in steps[:2]] != ["token", "role"]:  # shrinking has dropped them
            steps = [Step("grant", "GRANT", "token", {}), Step("grant", "GRANT", "role", {}), *steps]
        try:
            return [difference for step in steps for difference in self._run(step)]
        finally:
            self._close_watches()

    def _erase(self) -> None:
        self._close_watches()
        self._done = [step for step in self._done if step.method == "GRANT"]
        self.reference = self._erased(self.reference, self._new_reference)
        self.lictor = self._erased(self.lictor, self._new_lictor)

    def _erased(self, product: Product, start: Start) -> Product:
        try:
            product.erase()
        except Tangled:
            self.counts["restarts of Lictor" if product is self.lictor else "restarts of the reference"] += 1
            product = start()
            for grant in self._done:
                product.run(grant, 0)
        return product

    def _close_watches(self) -> None:
        while self._watches:
            self._watches.pop().close()

    def _run(self, step: Step) -> list[Difference]:
        self._done.append(step)
        self.counts["steps"] += 1
        if step.method == "GRANT":
            self._close_watches()  # an index does not cover the token's permissions
        return self._read(step) if step.is_read else self._write(step)

    def _read(self, step: Step) -> list[Difference]:
        found = self._settled(partial(self._responses, step))
        if step.method == "GET" and len(self._watches) < WATCHES_MAX and not _NEVER_BLOCKS.match(step.kind):
            self._watches.append(Watch(self.lictor, step))
        return found

    def _write(self, step: Step) -> list[Difference]:
        found = self._responses(step)
        has_diverged = bool(self.reference.through_table.diverged)
        if not (found or has_diverged) and self.lictor.said.startswith("403"):
            return []  # the state is compared after the next write
        faults = list(self._watch_faults())
        if found:  # a difference in the state is only its consequence
            in_state = self._states(step)
        else:
            in_state = self._settled(partial(self._states, step))
            found += in_state
        if in_state or has_diverged:
            self.counts["erasures"] += 1
            self._erase()
        return found + faults

    def _responses(self, step: Step) -> list[Difference]:
        """Consul's cache may stay outdated for days, so a cached read must reach the reference's plain result."""
        number = len(self._done)
        plain = step._replace(path=step.path.removesuffix("cached"))
        expected = self._thread.submit(self.reference.run, plain, number)
        actual = self.lictor.run(step, number)
        return self._differences(step, expected.result(), actual)

    def _states(self, step: Step) -> list[Difference]:
        expected = self._thread.submit(self.reference.state, step)
        actual = self.lictor.state(step)
        return self._differences(step, expected.result(), actual)

    def _differences(self, step: Step, expected: Json, actual: Json) -> list[Difference]:
        found = []
        for place, first, second in mismatches(expected, actual):
            if "->" in place and self.lictor.said:
                first = self.reference.said
                second = self.lictor.said
            found.append(Difference(f"{step.kind}: {place}", first, second, tuple(self._done)))
        return found

    def _settled(self, compare: Callable[[], list[Difference]]) -> list[Difference]:
        found = compare()
        step = self._done[-1]
        may_lag = step.method == "DNS" or step.path.startswith("agent") or step.path.endswith("cached")
        for pause_s in LAGS_S if may_lag else ():
            if not found:
                break
            time.sleep(pause_s)
            found = compare()
        return found

    def _watch_faults(self) -> Iterator[Difference]:
        for watch in tuple(self._watches):
            if fault := watch.fault():
                watch.close()
                self._watches.remove(watch)
                yield Difference(f"watch {watch.step.kind}: {fault}", "", watch.step.path, tuple(self._done))

    def shrink(self, difference: Difference, limit_s: float) -> Difference:
        """Drop ever smaller runs of steps while the difference remains."""
        counts = self.counts.copy()
        deadline = time.monotonic() + limit_s
        size = len(difference.steps) - 1
        while size:
            end = len(difference.steps) - 1
            while end > 0 and time.monotonic() < deadline:
                start = max(end - size, 0)
                found = self.play(difference.steps[:start] + difference.steps[end:])
                difference = next((item for item in found if item.summary == difference.summary), difference)
                end = min(start, len(difference.steps) - 1)
            size = min(size, len(difference.steps)) // 2
        self.counts.clear()
        self.counts.update(counts)
        return difference
