"""Converts HCL objects, such as configuration entries and service definitions, to their JSON form. No I/O.

It follows HCL 1 as Consul uses it: a block is an object, a labelled block is an object keyed by label, and repeated
blocks are a list. Expressions are not supported.
"""

from typing import Any

from node.config.input.json_text import LAST_WINS
from raftstate.acl.hcl import BadSyntax, parse_hcl
from raftstate.model.values.bounds import bounds_problem
from raftstate.model.values.input_warnings import warn_if_lenient

_KEYWORDS = {"true": True, "false": False, "null": None}
_STORABLE_INTEGERS = range(-(1 << 63), 1 << 64)
_PATH_CHARS_MAX = 200
"""A path only locates an error."""


def hcl_to_dict(text: str) -> dict[str, Any]:
    """Parse HCL into an object. Raises :class:`BadSyntax` with the location of the error."""
    value = _object(parse_hcl(text), "")
    if problem := bounds_problem(value):
        raise BadSyntax(problem)
    return value


def _object(entries: list[Any], parent: str) -> dict[str, Any]:
    result: dict[str, Any] = {}
    blocks: set[str] = set()
    for name, labels, value in entries:
        path = ".".join(filter(None, (parent, name, *labels)))[:_PATH_CHARS_MAX]
        if isinstance(value, list) and labels:
            _put_labelled(result, name, labels, _object(value, path), path)
        elif name not in result:
            result[name] = _value(value, path)
            if isinstance(value, list):
                blocks.add(name)
        elif isinstance(value, list) and name in blocks:
            previous_blocks = result[name] if isinstance(result[name], list) else [result[name]]
            result[name] = [*previous_blocks, _object(value, path)]
        else:
            result[name] = _repeated(result[name], _value(value, path), path)
    return result


def _repeated(first: Any, second: Any, path: str) -> Any:
    """Return the value of a repeated key. In an agent's files, lists are joined and the last value wins."""
    are_lists = isinstance(first, list) and isinstance(second, list)
    if not warn_if_lenient(f"{path} is given twice; {'the lists are joined' if are_lists else LAST_WINS}"):
        raise BadSyntax(f"{path} is given twice")
    return first + second if are_lists else second


def _put_labelled(result: dict[str, Any], name: str, labels: tuple[str, ...], value: Any, path: str) -> None:
    block: Any = result.setdefault(name, {})
    for label in labels[:-1]:
        block = block.setdefault(label, {}) if isinstance(block, dict) else None
    if not isinstance(block, dict) or labels[-1] in block:
        raise BadSyntax(f"{path} is given twice")
    block[labels[-1]] = value


def _value(value: Any, path: str) -> Any:
    if isinstance(value, list):
        return _object(value, path)
    if isinstance(value, float):
        return int(value) if value.is_integer() and int(value) in _STORABLE_INTEGERS else value
    if isinstance(value, tuple) and value[0] == "list":
        return [_value(item, f"{path}[{number}]") for number, item in enumerate(value[1])]
    if isinstance(value, tuple):
        if value[1] not in _KEYWORDS:
            raise BadSyntax(f"{path}: the value must be true, false, null or a quoted string")
        return _KEYWORDS[value[1]]
    return value
