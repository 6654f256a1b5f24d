"""JSON with common syntax mistakes."""

import json

import pytest

from node.config.input.json_text import BadText, decode_json, parse_json

TEXT = '{"name": "Zürich", "list": [1, 2.50, 1e3], "a<b": null}'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_json_parses_the_same_in_every_unicode_encoding(encoding: str) -> None:
    for text in (TEXT, json.dumps(json.loads(TEXT)).replace("<", "\\u003c")):
        assert decode_json(text.encode(encoding)) == (json.loads(TEXT), False)


def test_surrounding_whitespace_in_strings_is_detected() -> None:
    assert [decode_json(text)[1] for text in (b'{"a": "b c"}', b'{"a": " b"}', b'["b "]', rb'["b\n"]')] == [
        False, True, True, True,
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"a": 1,\n"b": {"c": [{"d": 1}, {"d": 1, "d": 2}]}}', "b.c[1].d is given twice"),
        ('{"a": 1,\n}', "line 2, column 1: there is a comma before }: remove it"),
        ('{"a": [1, ]}', "line 1, column 11: there is a comma before ]: remove it"),
        ("{“a”: 1}", 'line 1, column 2: “ is a typographic quote: write "'),
        ("{'a': 1}", "line 1, column 2: ' is not a valid JSON quote: write \""),
        (
            '{"a": 1, // one\n}',
            "line 1, column 10: / is not valid in JSON, which has no comments: use HCL for comments",
        ),
        ('{"a": 1', "line 1, column 8: unexpected end of input"),
        ('{"a": NaN}', "NaN is not a number"),
    ],
)
def test_an_error_reports_its_position(text: str, said: str) -> None:
    for read in (parse_json, lambda text: decode_json(text.encode())):
        with pytest.raises(BadText) as error:
            read(text)
        assert str(error.value).removeprefix("JSON is malformed: ") == said


def test_depth_is_bounded() -> None:
    for text in ("[" * 100_000, '{"a":' * 100_000):
        with pytest.raises(BadText):
            decode_json(text.encode())
