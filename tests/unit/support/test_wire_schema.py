"""The comparison of schemas accepts renames and additions that leave the encoding alone, and nothing else."""

import json
from typing import Any, Literal

import msgspec
import pytest

from tests.support.wire.schema import describe, dumps, incompatibilities

KEY, VALUE = ("key", str), ("value", str, "")


def array(*fields: Any, name: str = "Put", tag: Any = True) -> Any:
    return msgspec.defstruct(name, fields, array_like=True, tag=tag)


def mapping(*fields: Any, name: str = "Row") -> Any:
    return msgspec.defstruct(name, fields)


def changes(old: Any, new: Any) -> list[str]:
    return incompatibilities(json.loads(dumps(describe({"f": old}))), describe({"f": new}))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (array(KEY), array(KEY, name="Store", tag="Put")),
        (array(KEY), array(("path", str))),
        (array(KEY), array(KEY, VALUE)),
        (array(KEY), array(KEY) | array(KEY, name="Delete")),
        (mapping(KEY), mapping(KEY, VALUE, name="Entry")),
        (mapping(KEY), mapping(("path", str, msgspec.field(name="key")))),
        (list[str], tuple[str, ...] | None),
        (Literal["a"], Literal["a", "b"]),
    ],
)
def test_compatible_changes(old: Any, new: Any) -> None:
    assert changes(old, new) == []


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (array(KEY), array(KEY, name="Store"), "f: was an array with the tag type='Put'"),
        (array(KEY, ("path", str)), array(("path", str), KEY), "f.key: moved from position 0 to 1"),
        (array(KEY, VALUE), array(KEY, ("flags", str, ""), VALUE), "f.value: moved from position 1 to 2"),
        (array(KEY, VALUE), array(KEY), "f.value: removed or renamed"),
        (array(KEY), array(KEY, ("value", str)), "f.value: added without a default"),
        (array(KEY), mapping(KEY), "f: was an array"),
        (mapping(KEY), mapping(("path", str, "")), "f.key: removed or renamed"),
        (mapping(KEY), mapping(("key", bytes)), "f.key: was str, is bytes"),
        (mapping(VALUE), mapping(("value", str, "x")), "f.value: its default '' is changed"),
        (mapping(VALUE), mapping(("value", str)), "f.value: its default '' is removed"),
        (dict[str, list[mapping(KEY)]], dict[str, list[mapping(VALUE)]], "f[][].key: removed or renamed"),
        (Literal["a", "b"], Literal["a"], "f: the value 'b' is removed"),
    ],
)
def test_incompatible_changes(old: Any, new: Any, expected: str) -> None:
    assert changes(old, new)[0].startswith(expected)


def test_a_format_cannot_disappear() -> None:
    assert incompatibilities(describe({"old": None}), describe({"new": None})) == ["old: removed or renamed"]
