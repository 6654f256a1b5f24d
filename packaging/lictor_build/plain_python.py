"""Decides by ``LICTOR_PURE`` whether the proxy may stay uncompiled."""

import os

from lictor_build import report


def is_requested() -> bool:
    """Return whether the user wants no compilation."""
    return _lictor_pure() == "1"


def fall_back(reason: str) -> None:
    """Report why the proxy cannot be compiled. Exits if the user requires it to be."""
    if _lictor_pure() == "0":
        raise SystemExit(f"LICTOR_PURE=0 requires a compiled proxy, but {reason}")
    report(f"NOT COMPILED: the proxy will run as plain Python, which is slower, because {reason}")


def _lictor_pure() -> str:
    value = os.environ.get("LICTOR_PURE", "")
    if value not in ("", "0", "1"):
        raise SystemExit(f"LICTOR_PURE is {value!r}; unset it (compile if possible), or set 1 (never) or 0 (must)")
    return value
