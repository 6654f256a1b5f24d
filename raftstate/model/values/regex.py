"""User-supplied regular expressions. RE2 matches them in time linear in the input."""

from functools import lru_cache
from typing import Any

lazy import re2  # it costs 3 MiB, and few configurations use patterns

MEMORY_BYTES = 1 << 20
SET_MEMORY_BYTES = 8 << 20
CACHED_SETS_MAX = 16
"""The intentions of many callers often have the same permissions."""


def compile_regex(pattern: str, *, ignore_case: bool = False) -> Any:
    """Compile a pattern. Raises ValueError with RE2's reason if it is invalid."""
    options = re2.Options()
    options.max_mem = MEMORY_BYTES
    options.log_errors = False
    options.case_sensitive = not ignore_case
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        reason = error.args[0] if error.args else "does not compile"
        raise ValueError(reason.decode(errors="replace") if isinstance(reason, bytes) else reason) from None


@lru_cache(maxsize=CACHED_SETS_MAX)
def compile_set(patterns: tuple[str, ...]) -> Any:
    """Compile patterns that match whole texts into one ``re2.Set``; None if one is invalid, or all are too large."""
    options = re2.Options()
    options.max_mem = SET_MEMORY_BYTES
    options.log_errors = False
    compiled = re2.Set.FullMatchSet(options)
    try:
        for pattern in patterns:
            compiled.Add(pattern)
        compiled.Compile()
    except re2.error, UnicodeError:
        return None
    return compiled
