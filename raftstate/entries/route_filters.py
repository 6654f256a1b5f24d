"""The schemas and validation of the CORS, mirror and path settings of an ``http-route``."""

import re
from typing import override

from raftstate.entries.http_validation import TOKEN, rewrite_path_problems
from raftstate.entries.schema import NamespacedSchema, Problems, Schema
from raftstate.model.proxy.route_filters import Cors, PathModifier
from raftstate.model.values.input_warnings import warn

MIRRORS_MAX = 16
CORS_ITEMS_MAX = 64
_ORIGIN = re.compile(
    r"[a-z][a-z0-9+.-]*://(\*|(\*\.)?[a-z0-9_-]+(\.[a-z0-9_-]+)*|\[[0-9a-f:.]+\])(:[0-9]{1,5})?",
    re.IGNORECASE | re.ASCII,
)


class BackendRef(NamespacedSchema, frozen=True):
    """The service that receives mirrored requests."""

    name: str = ""

    required_fields = ("Name",)


class Fraction(Schema, frozen=True):
    """A share of the requests."""

    numerator: int = 0
    denominator: int = 100

    @override
    def problems(self) -> Problems:
        if self.denominator < 1:
            yield "Denominator", f"{self.denominator} must be at least 1"
        if not 0 <= self.numerator <= self.denominator:
            yield "Numerator", f"{self.numerator} is not between 0 and the Denominator"


class RequestMirror(Schema, frozen=True):
    """One ``RequestMirror``. Without ``Percent`` or ``Fraction`` it mirrors every request."""

    backend_ref: BackendRef = BackendRef()
    percent: float | None = None
    fraction: Fraction | None = None

    @property
    def share_percent(self) -> float:
        """The share of the requests that is mirrored."""
        if self.fraction is not None:
            return 100 * self.fraction.numerator / self.fraction.denominator
        return 100.0 if self.percent is None else self.percent

    @override
    def problems(self) -> Problems:
        if self.percent is not None and self.fraction is not None:
            yield "", "only one of Percent and Fraction can be set"
        if self.percent is not None and not 0 <= self.percent <= 100:
            yield "Percent", f"{self.percent:g} is not between 0 and 100"


def path_modifier_problems(path: PathModifier) -> Problems:
    """Reject a path modifier unless it sets exactly one replacement, and its ``Type`` names that replacement."""
    replacements = {"ReplaceFullPath": path.replace_full_path, "ReplacePrefixMatch": path.replace_prefix_match}
    set_fields = {field: value for field, value in replacements.items() if value is not None}
    if len(set_fields) != 1:
        yield "", "exactly one of ReplaceFullPath and ReplacePrefixMatch must be set"
    for field, value in set_fields.items():
        if path.type not in ("", field):
            yield "Type", f"{path.type!r} does not name the field that is set, {field}"
        yield from rewrite_path_problems(value, field)


def cors_problems(cors: Cors) -> Problems:
    """Reject origins that no browser sends, and names that would corrupt a response header."""
    names = {
        "AllowMethods": cors.allow_methods,
        "AllowHeaders": cors.allow_headers,
        "ExposeHeaders": cors.expose_headers,
    }
    for field, values in {"AllowOrigins": cors.allow_origins, **names}.items():
        if len(values) > CORS_ITEMS_MAX:
            yield field, f"has {len(values)} items; the maximum is {CORS_ITEMS_MAX}"
        if "*" in values and len(values) > 1:
            yield field, "'*' allows everything, so it must be the only item"
    if not cors.allow_origins:
        yield "AllowOrigins", "must list the origins that may call, such as https://app.example.com"
    for number, origin in enumerate(cors.allow_origins):
        if origin != "*" and not _ORIGIN.fullmatch(origin):
            text = "is not an origin: write SCHEME://HOST or SCHEME://HOST:PORT, without a path or trailing slash"
            yield f"AllowOrigins[{number}]", f"{origin[:80]!r} {text}"
    for field, values in names.items():
        for number, value in enumerate(values):
            if len(value) > 256 or not TOKEN.fullmatch(value):
                yield f"{field}[{number}]", f"{value[:80]!r} is not a valid name: write one name per item"
    if cors.max_age < 0:
        yield "MaxAge", f"{cors.max_age} must not be negative"


def cors_warnings(cors: Cors) -> Problems:
    """Warn of a policy that exposes users' sessions. Rejects nothing."""
    if cors.allow_credentials and "*" in cors.allow_origins:
        warn("CORS with AllowOrigins '*' and AllowCredentials lets every website make requests as your users")
    return iter(())
