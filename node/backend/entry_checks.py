"""Runs the checks of configuration entries in the validation thread, unless the change of threads would cost more.

The first check of a field loads modules and builds types, which takes up to 60 ms. So even a tiny entry goes to the
thread until the same check has passed with each of its fields.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import Any

from node.tasks import VALIDATION
from raftstate.entries.quick_checks import Tiny

FIELDS_MAX = 4096
"""For each check. The keys of ``Meta`` and the names of subsets count as fields."""
_checked_fields: defaultdict[str, set[tuple[str, Any]]] = defaultdict(set)


async def run_check[**P, T](entry: Tiny | None, check: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Return the result of a check. ``entry`` is None if what it checks is not tiny."""
    checked = _checked_fields[check.__qualname__]
    if entry is not None and entry.fields <= checked:
        return check(*args, **kwargs)
    result = await VALIDATION.run(check, *args, **kwargs)
    if entry is not None:
        if len(checked) >= FIELDS_MAX:
            checked.clear()
        checked |= entry.fields
    return result
