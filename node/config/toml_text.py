"""Parses and serializes the tables of a ``cluster.toml``."""

import json
import re
import tomllib
from collections.abc import Mapping
from typing import Any

from raftstate.model.values.bounds import DEPTH_MAX, TOO_DEEP, TOO_LARGE, bounds_problem

_BARE = re.compile("[A-Za-z0-9_-]+")
_TOKEN = re.compile(
    r'"""(?:[^"\\]|\\.|"(?!""))*+"{0,5}'
    r"|'''(?:[^']|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]|\\.)*+"?'
    r"|'[^'\n]*+'?"
    r"|#[^\n]*+"
    r"|[.,=\n]",
    re.DOTALL,
)
"""A string, a comment, a dot, or what separates keys and values. A string may be unclosed."""


class BadToml(ValueError):
    """The text is not TOML, or exceeds the limits of `raftstate.model.values.bounds`."""


def parse_toml(text: str) -> dict[str, Any]:
    """Return the tables of a text. Raises :class:`BadToml`."""
    if _has_deep_key(text):
        raise BadToml(TOO_DEEP)
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise BadToml(str(error)) from None
    except RecursionError:
        raise BadToml(TOO_DEEP) from None
    except ValueError:  # Python limits the digits of an integer
        raise BadToml(TOO_LARGE) from None
    if problem := bounds_problem(tables):
        raise BadToml(problem)
    return tables


def _has_deep_key(text: str) -> bool:
    """Whether a dotted key has too many parts. The parser's memory grows with the square of their number."""
    dots = 0
    for token in _TOKEN.finditer(text):
        if token[0] in (",", "=", "\n"):
            dots = 0
        dots += token[0] == "."
        if dots > DEPTH_MAX:
            return True
    return False


def toml_of(tables: Mapping[str, Mapping[str, Any]]) -> str:
    """Return tables as TOML, where ``nodes`` has a table for each node; empty tables are omitted."""
    nodes = {f"nodes.{_key(name)}": table for name, table in tables.get("nodes", {}).items()}
    sections = {name: table for name, table in tables.items() if name != "nodes"} | nodes
    return "\n".join(f"[{name}]\n{_lines(table)}" for name, table in sections.items() if table)


def with_node_keys(text: str, node: str, keys: Mapping[str, Any]) -> str | None:
    """Return a file's text with keys of a node's section set, or removed if None. All other lines are kept.

    Return None if the section is written in a form that cannot be edited line by line.
    """
    expected = tomllib.loads(text)
    section = expected.get("nodes", {}).get(node, {})
    changed = {key: value for key, value in keys.items() if section.get(key) != value}
    if not changed:
        return text
    found = re.search(rf"(?ms)^\[nodes\.{re.escape(_key(node))}\][^\n]*\n(.*?)\n*(?=^\[|\Z)", text)
    if found is None:
        return None
    kept = [line for line in found[1].splitlines() if line.partition("=")[0].strip() not in changed]
    added = {key: value for key, value in changed.items() if value is not None}
    body = "\n".join([*kept, *_lines(added).splitlines()])
    edited = text[: found.start(1)] + body + text[found.end(1) :]
    expected["nodes"][node] = {key: value for key, value in (section | changed).items() if value is not None}
    try:
        return edited if tomllib.loads(edited) == expected else None
    except tomllib.TOMLDecodeError:
        return None


def _lines(table: Mapping[str, Any]) -> str:
    return "".join(f"{_key(key)} = {toml_value(value)}\n" for key, value in table.items())


def _key(name: str) -> str:
    return name if _BARE.fullmatch(name) else json.dumps(name)


def toml_value(value: Any) -> str:
    """Return one value as TOML."""
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{_key(key)} = {toml_value(inner)}" for key, inner in value.items()) + " }"
    return json.dumps(value, ensure_ascii=False)  # JSON strings, numbers, booleans and lists are valid TOML
