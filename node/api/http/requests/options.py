"""Parses the path and query parameters that endpoints share: consistency, blocking, filter, near and others.

The rules come from Consul's "Consistency Modes", "Blocking Queries" and "Filtering" pages, and from the behavior of
its public clients.
"""

import random
from collections.abc import Mapping
from typing import Any

import msgspec
from aiohttp import web
from multidict import MultiMapping

from node.api.http.requests.errors import BadRequest
from node.backend.acl.token_versions import remaining_wait_s
from node.backend.interface import ReadMode
from raftstate.model.values.durations import parse_duration_s

DEFAULT_WAIT_S = 300.0
MAX_WAIT_S = 600.0
_TRUE = frozenset({"1", "t", "T", "TRUE", "true", "True"})
_FALSE = frozenset({"0", "f", "F", "FALSE", "false", "False"})


def parse_bool(text: str) -> bool:
    """Parse as Go's ``strconv.ParseBool``. Raises :class:`ValueError`."""
    if text in _TRUE:
        return True
    if text in _FALSE:
        return False
    raise ValueError(f"invalid boolean {text[:20]!r}")


def parse_uint(text: str) -> int:
    """Parse as Go's ``strconv.ParseUint``: ASCII digits without a sign, 64 bits. Raises :class:`ValueError`."""
    if not (text.isascii() and text.isdigit()) or len(text) > 20 or int(text) >= 1 << 64:
        raise ValueError(f"invalid number {text[:20]!r}")
    return int(text)


def path_part(request: web.Request, name: str, what: str) -> str:
    """Return a path parameter. Raises BadRequest, naming ``what``, if it is empty."""
    value: str = request.match_info[name]
    if not value:
        raise BadRequest(f"Missing {what}")
    return value


def subject_params(request: web.Request, part: str) -> dict[str, Any]:
    """Return the parameters of a query about the ``node`` or ``service`` in the path. Raises BadRequest."""
    return {part: path_part(request, part, f"{part} name")}


def instance_params(request: web.Request) -> dict[str, Any]:
    """Like `subject_params`, for the instances of a service that have every ``?tag=``."""
    tags = request.query.getall("tag", [])
    return subject_params(request, "service") | ({"tags": tags} if tags else {})


def query_bool(request: web.Request, name: str) -> bool:
    """Return a boolean query parameter, or False if it is absent. Raises BadRequest."""
    provided = request.query.get(name, "false")
    try:
        return parse_bool(provided)
    except ValueError:
        raise BadRequest(f"Invalid value for ?{name}: {provided[:20]!r}") from None


def query_uint(request: web.Request, name: str) -> int | None:
    """Return an unsigned integer query parameter, or None if it is absent. Raises BadRequest."""
    provided = request.query.get(name)
    if provided is None:
        return None
    try:
        return parse_uint(provided)
    except ValueError:
        raise BadRequest(f"Invalid value for ?{name}: {provided[:30]!r}") from None


def cas_index(request: web.Request) -> int | None:
    """Return the ModifyIndex in ``?cas=``, or None if it is absent."""
    provided = query_uint(request, "cas")
    return None if provided is None else min(provided, (1 << 63) - 1)  # no index is that high, so it never matches


class ReadOptions(msgspec.Struct, frozen=True):
    """What a read asks for. ``wait_s`` already includes the jitter and is 0 for a read that does not block."""

    mode: ReadMode = "default"
    cached: bool = False
    min_index: int = 0
    wait_s: float = 0.0
    filter: str = ""
    near: str = ""
    node_meta: Mapping[str, str] = msgspec.field(default_factory=dict)
    max_age_s: float | None = None
    """Maximum age of a cached response; 0 bypasses the cache."""
    stale_if_error_s: float | None = None
    """Maximum age of a cached response when a fresh one is unavailable."""
    max_stale_s: float | None = None


_DEFAULTS = ReadOptions()
_NEUTRAL = ("", "default")
_NO_PARTITIONS = "Partitions are a Consul Enterprise feature; only the 'default' partition exists"
_SCOPES = {
    "ns": "Namespaces are a Consul Enterprise feature; only the 'default' namespace exists",
    "partition": _NO_PARTITIONS,
    "ap": _NO_PARTITIONS,
    "sg": "sameness groups are not supported",
    "segment": "network segments are not supported",
}
"""Consul's parameters that select part of a cluster, each with the reason why only the default is accepted."""
_ALL = {"segment": ("_all",)}
"""Values that select all parts. `consul members` sends one."""


def check_scope(query: MultiMapping[str]) -> None:
    """Reject a request for another namespace, partition or segment. Raises BadRequest."""
    for name in query:
        if name in _SCOPES and query[name] not in (*_NEUTRAL, *_ALL.get(name, ())):
            raise BadRequest(f'Invalid query parameter: "{name}" - {_SCOPES[name]}')


def read_options(
    query: MultiMapping[str], headers: Mapping[str, str], default_wait_s: float = DEFAULT_WAIT_S
) -> ReadOptions:
    """Parse a read's parameters. Raises :class:`BadRequest`."""
    if not query and "Cache-Control" not in headers:
        return _DEFAULTS
    stale = "stale" in query
    consistent = "consistent" in query
    leader = "leader" in query
    if stale and (consistent or leader):
        raise BadRequest("Cannot specify ?stale with ?consistent, conflicting semantics.")
    cached = "cached" in query
    if cached and consistent:
        raise BadRequest("Cannot specify ?cached with ?consistent, conflicting semantics.")
    min_index = _index(query["index"]) if "index" in query else 0
    wait_s = _wait(query["wait"]) if "wait" in query else 0.0
    if min_index:
        wait_s = remaining_wait_s(min(wait_s or default_wait_s, MAX_WAIT_S))
        wait_s += random.uniform(0.0, wait_s / 16)
    else:
        wait_s = 0.0
    cache_control = headers.get("Cache-Control")
    max_age_s, stale_if_error_s = _ages(cache_control) if cache_control else (None, None)
    max_stale_s = None
    if "max_stale" in query:
        try:
            max_stale_s = parse_duration_s(query["max_stale"])
        except ValueError:
            raise BadRequest("Invalid max_stale value " + repr(query["max_stale"][:40])) from None
        if max_stale_s < 0:
            raise BadRequest("Invalid max_stale value " + repr(query["max_stale"][:40]) + ": it is negative")
        stale = True
    mode: ReadMode = "stale" if stale else "default"
    if consistent:
        mode = "consistent"
    return ReadOptions(
        mode=mode,
        cached=cached,
        min_index=min_index,
        wait_s=wait_s,
        filter=query.get("filter", ""),
        near=query.get("near", ""),
        node_meta=node_meta(query) if "node-meta" in query else {},
        max_age_s=max_age_s,
        stale_if_error_s=stale_if_error_s,
        max_stale_s=max_stale_s,
    )


def _ages(cache_control: str) -> tuple[float | None, float | None]:
    """Return ``max-age`` and ``stale-if-error``."""
    max_age_s = None
    stale_if_error_s = None
    for directive in cache_control.split(","):
        name, _, value = directive.strip().partition("=")
        if name in ("max-age", "stale-if-error"):
            if not (value.isascii() and value.isdigit() and len(value) <= 10):
                raise BadRequest(f"Invalid Cache-Control {name}")
            if name == "max-age":
                max_age_s = float(value)
            else:
                stale_if_error_s = float(value)
        elif name == "must-revalidate":
            max_age_s = 0.0
    return max_age_s, stale_if_error_s


def wait_of(query: MultiMapping[str], default_wait_s: float) -> float:
    """Return the wait time in seconds, with jitter, for a blocking query that uses a hash instead of an index."""
    wait_s = min(_wait(query.get("wait", "")) or default_wait_s, MAX_WAIT_S)
    return wait_s + random.uniform(0.0, wait_s / 16)


def given_wait_s(query: MultiMapping[str]) -> float:
    """Return ``wait`` as it was given; 0 without it."""
    return _wait(query.get("wait", ""))


def node_meta(query: MultiMapping[str]) -> dict[str, str]:
    """Return the ``node-meta=key:value`` pairs."""
    pairs = (text.partition(":") for text in query.getall("node-meta", []))
    return {key: value for key, _, value in pairs}


def _index(text: str) -> int:
    try:
        return parse_uint(text) if text else 0
    except ValueError:
        raise BadRequest("Invalid index") from None


def _wait(text: str) -> float:
    if not text:
        return 0.0
    try:
        # Some clients send a bare number of seconds.
        wait_s = float(text) if text.isascii() and text.isdigit() else parse_duration_s(text)
    except ValueError:
        raise BadRequest("Invalid wait time") from None
    if wait_s < 0:
        raise BadRequest("Invalid wait time")
    return wait_s
