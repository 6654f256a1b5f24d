"""A key that the last release does not know requires the new feature level, whatever its value."""

import json
import subprocess
import sys
from typing import Any

import pytest

from raftstate.entries import KINDS
from raftstate.entries.schema import type_info_of
from raftstate.model.levels import LEVEL, level_required_by_keys
from tests.support.nodes.released import PREVIOUS, command, released

SMALLEST_ENTRIES = """
import json
import msgspec.inspect as shape
from raftstate.entries import KINDS

def values(form):
    if isinstance(form, shape.StructType):
        for field in form.fields:
            yield from ({field.encode_name: one} for one in (None, *values(field.type)))
    elif isinstance(form, shape.UnionType):
        for each in form.types:
            yield from values(each)
    elif isinstance(form, shape.VarTupleType):
        yield from ([one] for one in values(form.item_type))
    elif isinstance(form, shape.DictType):
        yield from ({"key": one} for one in values(form.value_type))

schemas = {name: kind.schema for name, kind in KINDS.items()}
print(json.dumps([[name, one] for name, schema in schemas.items() for one in values(shape.type_info(schema))]))
"""
"""Prints, for every key of every kind, an entry with only that key."""


def smallest_entries(arguments: list[str]) -> list[Any]:
    return list(json.loads(subprocess.run(arguments, capture_output=True, check=True).stdout))


@pytest.mark.slow
def test_exactly_the_keys_added_since_the_last_release_declare_the_new_level() -> None:
    known = smallest_entries(command(released(), "-c", SMALLEST_ENTRIES))
    current = smallest_entries([sys.executable, "-c", SMALLEST_ENTRIES])
    assert [one for one in known if one not in current] == []
    for kind, entry in current:
        level = max(KINDS[kind].level, level_required_by_keys(entry, type_info_of(KINDS[kind].schema)).level)
        if [kind, entry] in known:
            assert level <= PREVIOUS.level, (kind, entry)
        else:
            assert level == LEVEL > PREVIOUS.level, f"declare the level of the new key in {kind}: {entry}"
