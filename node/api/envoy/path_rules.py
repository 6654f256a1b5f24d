"""What is known about the start of the paths that a permission matches; see `node.api.envoy.request_view`. Pure."""

import re
from enum import Enum, auto
from typing import NamedTuple

from proxy.authz.permission import InvalidPermission, decode_rule_path
from raftstate.model.rows.intention import HTTPMatch

_LITERAL_START = re.compile(r"\^?((?:[A-Za-z0-9/_~-](?![?*{]))*)")
_GROUP = re.compile(r"\([^()]*\)")


class PathKind(Enum):
    """How a rule's paths continue after their start."""

    PREFIX = auto()
    """In every way."""
    EXACT = auto()
    REGEX = auto()
    """In ways that are not known."""


class PathRule(NamedTuple):
    """The paths that a permission matches."""

    kind: PathKind
    start: str
    has_aliases: bool = False
    """Whether the permission restricts, and so also matches the aliases of these paths."""


ANY_PATH = PathRule(PathKind.REGEX, "")
"""A rule that may depend on any part of any path."""


def path_rule(http: HTTPMatch, *, restricts: bool = False) -> PathRule:
    """Return the rule of a permission that matches on paths."""
    if any(match.name.lower() == ":path" for match in http.header):
        return ANY_PATH
    if http.path_regex:
        return PathRule(PathKind.REGEX, _literal_start(http.path_regex), restricts)
    if http.path_exact == "*":
        return PathRule(PathKind.EXACT, "*")
    try:
        path = decode_rule_path(http.path_exact or http.path_prefix)
    except InvalidPermission:
        return ANY_PATH
    return PathRule(PathKind.EXACT if http.path_exact else PathKind.PREFIX, path, restricts)


def _literal_start(regex: str) -> str:
    """Return text with which all matches of an expression begin. It may be empty."""
    may_hide_parentheses = "\\" in regex or "[" in regex
    if "|" in (regex if may_hide_parentheses else _GROUP.sub("", regex)):
        return ""
    match = _LITERAL_START.match(regex)
    return match[1] if match else ""
