"""What a fault does to a call. Pure.

A Redis transaction gets no errors, and ``BEGIN`` and ``ROLLBACK`` get no chosen ones.
"""

import re
from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple, override

GRPC_STATUSES = (
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
)
"""In the order of their numbers."""
REDIS_OUTAGES = ("BUSY", "CLUSTERDOWN", "LOADING", "MASTERDOWN", "MISCONF", "NOAUTH", "OOM", "READONLY", "WRONGPASS")
"""The errors of a server that cannot serve a command, however valid it is."""
_REDIS_ERRORS = (*REDIS_OUTAGES, "ERR", "NOPERM", "NOSCRIPT", "TRYAGAIN", "WRONGTYPE")


class Kind(StrEnum):
    RESET = "reset"
    ERROR = "error"
    LOST_REPLY = "lost reply"
    CUT_REPLY = "cut reply"
    DOWN = "down"
    HANG = "hang"

    @property
    def reaches_upstream(self) -> bool:
        return self in (Kind.LOST_REPLY, Kind.CUT_REPLY)


class Codes(StrEnum):
    """A protocol's error codes. No code belongs to two protocols."""

    HTTP = "HTTP"
    GRPC = "gRPC"
    POSTGRES = "PostgreSQL"
    REDIS = "Redis"


def codes_of(code: str) -> Codes | None:
    if re.fullmatch(r"[45][0-9][0-9]", code):
        return Codes.HTTP
    if code in GRPC_STATUSES[1:]:
        return Codes.GRPC
    if re.fullmatch(r"(?!0[0-2])[0-9A-Z]{2}[0-9A-Z][0-9][0-9A-Z]", code):  # classes 00 to 02 are not errors
        return Codes.POSTGRES
    if code in _REDIS_ERRORS:
        return Codes.REDIS
    return None


class Effect(NamedTuple):
    kind: Kind
    code: str = ""
    """A chosen error, instead of the protocol's default."""

    @override
    def __str__(self) -> str:
        return f"{self.kind} {self.code}".rstrip()

    @classmethod
    def parse(cls, text: str) -> Effect:
        """Raises ValueError."""
        words = str(text).lower().split()
        if len(words) == 2 and words[0] == Kind.ERROR:
            code = words[1].upper()
            if codes_of(code) is None:
                raise ValueError(
                    f"{code!r} is not an error code. Choose from: an HTTP status from 400 to 599, a gRPC status such "
                    "as NOT_FOUND, a PostgreSQL code such as 40001, or a Redis error such as READONLY"
                )
            return cls(Kind.ERROR, code)
        try:
            return cls(Kind(" ".join(words)))
        except ValueError:
            raise ValueError(f"{text!r} is not a fault. Choose from: {', '.join(Kind)}, error CODE") from None


DEFAULT = ("reset", "error", "lost reply")
ALL = (
    *DEFAULT,
    "down",
    "cut reply",
    "error 404",
    "error 429",
    "error NOT_FOUND",
    "error RESOURCE_EXHAUSTED",
    "error 40001",
)
"""A hang is not among them, because it takes as long as the app's timeout."""


def parse_effects(names: Iterable[str]) -> dict[Effect, bool]:
    """Return each effect, and whether it was named itself, rather than by ``all``. Raises ValueError."""
    effects: dict[Effect, bool] = {}
    for name in names:
        if str(name).strip().lower() == "all":
            effects |= {effect: effects.get(effect, False) for effect in map(Effect.parse, ALL)}
        else:
            effects[Effect.parse(name)] = True
    return effects
