"""Validation of the HTTP settings in configuration entries: matches, header changes, retries and redirects."""

import re
from collections.abc import Iterable
from typing import Any

from raftstate.entries.schema import Problems, duplicate_indexes
from raftstate.model.proxy.plan import HeaderChange, Match, QueryCondition, Redirect
from raftstate.model.rows.intention import HeaderMatch
from raftstate.model.values.header_names import folded_name
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.regex import compile_regex

RETRY_ON = frozenset(
    (
        "5xx", "gateway-error", "reset", "reset-before-request", "connect-failure", "envoy-ratelimited",
        "retriable-4xx", "refused-stream", "cancelled", "deadline-exceeded", "internal", "resource-exhausted",
        "unavailable",
    )
)  # fmt: skip
REDIRECTS = (0, 301, 302, 303, 307, 308)
HOSTNAME = re.compile(r"(\*\.)?[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*", re.IGNORECASE)
_UNSAFE_PATH = re.compile(r"[\x00-\x20?#\x7f]")
METHODS = frozenset(("GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"))
TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+", re.ASCII)
"""Matches a valid header name."""
_UNSAFE_VALUE = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_PROTECTED_HEADERS = frozenset(
    (
        "host", "connection", "content-length", "transfer-encoding", "upgrade", "te", "trailer", "keep-alive",
        "proxy-connection", "expect", "x-forwarded-client-cert",
    )
)  # fmt: skip
"""Headers that no entry may change, because they control message framing or identify the caller."""
_VARIABLE = re.compile(r"%[A-Z_]+(?:\([^)]*\))?(?::[0-9]+)?%")
_NO_VARIABLES = "header variables are not supported, and this one would be sent literally"


def warn_about_duplicate_methods(methods: Iterable[str]) -> None:
    """Warn if an HTTP method is listed twice. That is harmless, but the user may have meant another method."""
    names = [method.upper() for method in methods]
    for position in duplicate_indexes(names):
        warn(f"Methods has {names[position][:20]} more than once")


def header_change_problems(change: HeaderChange) -> Problems:
    """Reject header changes that would corrupt a message."""
    for field, names in (("Add", change.add), ("Set", change.set), ("Remove", change.remove)):
        for name in names:
            if not TOKEN.fullmatch(name):
                yield field, f"{name[:80]!r} is not a valid header name"
            if folded_name(name) in _PROTECTED_HEADERS and "." in name:
                warn(f"some apps read the header {name!r} as {folded_name(name)!r}, which must not be changed")
            elif folded_name(name) in _PROTECTED_HEADERS:
                yield field, f"{name!r} cannot be changed: it controls message framing or identifies the caller"
    for field, pairs in (("Add", change.add), ("Set", change.set)):
        for name, value in pairs.items():
            if _UNSAFE_VALUE.search(value) or len(value) > 4096:
                yield field, f"the value of {name!r} contains a control character or is too long"


def variable_problems(change: HeaderChange) -> Problems:
    """Reject header values that contain Envoy variables."""
    for field, pairs in (("Add", change.add), ("Set", change.set)):
        for name, value in pairs.items():
            if variable := _VARIABLE.search(value):
                yield f"{field}[{name!r}]", f"{variable[0]}: {_NO_VARIABLES}"


def match_problems(http: Match) -> Problems:
    """Reject contradictory or incomplete request conditions."""
    paths = [
        field
        for field, value in (
            ("PathExact", http.path_exact), ("PathPrefix", http.path_prefix), ("PathRegex", http.path_regex)
        )
        if value
    ]  # fmt: skip
    if len(paths) > 1:
        yield "", f"only one of {', '.join(paths)} can be set"
    for field, value in (("PathExact", http.path_exact), ("PathPrefix", http.path_prefix)):
        if value and not value.startswith("/"):
            yield field, f"{value!r} must begin with '/'"
    for number, header in enumerate(http.header):
        yield from _condition_problems(header, f"Header[{number}]", "prefix", "suffix", "contains")
        if header.ignore_case and (header.present or header.regex):
            yield f"Header[{number}].IgnoreCase", "applies only to exact, prefix, suffix and contains"
    for number, query in enumerate(http.query_param):
        yield from _condition_problems(query, f"QueryParam[{number}]")
    for number, method in enumerate(http.methods):
        if method.upper() not in METHODS:
            yield f"Methods[{number}]", f"{method!r} is not an HTTP method"


def _condition_problems(condition: HeaderMatch | QueryCondition, at: str, *extra_kinds: str) -> Problems:
    kinds = [kind for kind in ("present", "exact", "regex", *extra_kinds) if getattr(condition, kind)]
    if not condition.name:
        yield f"{at}.Name", "must not be empty"
    if len(kinds) != 1:
        yield at, f"exactly one of present, exact, regex{', '.join(('', *extra_kinds))} must be set"


def match_input_problems(http: Match) -> Problems:
    """Reject expressions that do not compile."""
    patterns = [("PathRegex", http.path_regex)]
    patterns += [(f"Header[{n}].Regex", item.regex) for n, item in enumerate(http.header)]
    patterns += [(f"QueryParam[{n}].Regex", item.regex) for n, item in enumerate(http.query_param)]
    warn_about_duplicate_methods(http.methods)
    for field, pattern in patterns:
        if pattern and (problem := regex_problem(pattern)):
            yield field, problem


def retry_problems(part: Any) -> Problems:
    """Validate the retry count, conditions and status codes."""
    if not 0 <= part.num_retries <= 100:
        yield "NumRetries", f"{part.num_retries} is not between 0 and 100"
    for position, condition in enumerate(part.retry_on):
        if condition not in RETRY_ON:
            yield f"RetryOn[{position}]", f"{condition!r} is not one of {', '.join(sorted(RETRY_ON))}"
    for position, code in enumerate(part.retry_on_status_codes):
        if not 200 <= code <= 599:
            yield f"RetryOnStatusCodes[{position}]", f"{code} is not a valid status code"


def warn_about_idle_retries(part: Any) -> None:
    """Warn about a retry condition that can never occur in Lictor."""
    if "envoy-ratelimited" in part.retry_on:
        warn("RetryOn: 'envoy-ratelimited' is stored, but has no effect: Lictor has no rate limit service")


def rewrite_path_problems(path: str, field: str) -> Problems:
    """Validate the replacement path of a rewrite."""
    if path and (not path.startswith("/") or _UNSAFE_PATH.search(path)):
        yield field, f"{path!r} is not a valid path: it must begin with '/' and contain no spaces, ? or #"


def redirect_problems(redirect: Redirect) -> Problems:
    """Validate a redirect."""
    if redirect == Redirect():
        yield "", "must set Scheme, Hostname, Port, Path or StatusCode"
    if redirect.scheme not in ("", "http", "https"):
        yield "Scheme", f"{redirect.scheme!r} is neither http nor https"
    if (redirect.hostname and not HOSTNAME.fullmatch(redirect.hostname)) or redirect.hostname.startswith("*"):
        yield "Hostname", f"{redirect.hostname!r} is not a valid hostname"
    if not 0 <= redirect.port < 65536:
        yield "Port", f"{redirect.port} is not a valid port"
    if redirect.status_code not in REDIRECTS:
        yield "StatusCode", f"{redirect.status_code} is not one of {', '.join(map(str, REDIRECTS[1:]))}"


def regex_problem(pattern: str) -> str:
    """Return why RE2 rejects a pattern, or ``""``."""
    try:
        compile_regex(pattern)
    except ValueError as error:
        return f"{pattern[:80]!r}: {error}"
    return ""
