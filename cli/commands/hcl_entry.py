"""Converts HCL objects, such as configuration entries and service definitions, to their JSON form. No I/O.

It follows HCL 1 as Consul uses it: a block is an object, a labelled block is an object keyed by label, and repeated
blocks are a list. Expressions are not supported.
"""

from __future__ import annotations

from typing import Any

from raftstate.acl.hcl import BadSyntax, parse_hcl

_WORDS = {"true": True, "false": False, "null": None}


def entry_of(text: str) -> dict[str, Any]:
    """Parse HCL into an object. Raises :class:`BadSyntax` with the location of the error."""
    return _object(parse_hcl(text), "")


def _object(entries: list[Any], at: str) -> dict[str, Any]:
    found: dict[str, Any] = {}
    blocks: set[str] = set()
    for name, labels, value in entries:
        where = ".".join(filter(None, (at, name, *labels)))
        if isinstance(value, list) and labels:
            _put_labelled(found, name, labels, _object(value, where), where)
        elif name not in found:
            found[name] = _value(value, where)
            if isinstance(value, list):
                blocks.add(name)
        elif isinstance(value, list) and name in blocks:
            earlier = found[name] if isinstance(found[name], list) else [found[name]]
            found[name] = [*earlier, _object(value, where)]
        else:
            raise BadSyntax(f"{where} is given twice")
    return found


def _put_labelled(found: dict[str, Any], name: str, labels: tuple[str, ...], value: Any, where: str) -> None:
    block: Any = found.setdefault(name, {})
    for label in labels[:-1]:
        block = block.setdefault(label, {}) if isinstance(block, dict) else None
    if not isinstance(block, dict) or labels[-1] in block:
        raise BadSyntax(f"{where} is given twice")
    block[labels[-1]] = value


def _value(value: Any, where: str) -> Any:
    if isinstance(value, list):
        return _object(value, where)
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    if isinstance(value, tuple) and value[0] == "list":
        return [_value(item, f"{where}[{number}]") for number, item in enumerate(value[1])]
    if isinstance(value, tuple):
        if value[1] not in _WORDS:
            raise BadSyntax(f"{where}: {value[1]} must be true, false, null or a quoted string")
        return _WORDS[value[1]]
    return value
