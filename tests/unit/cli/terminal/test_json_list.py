"""A JSON list is read item by item, with the results and errors of the parser for whole texts."""

import io
import json
import tracemalloc

import pytest

from cli.terminal.input import json_list
from cli.terminal.input.json_list import NotAList, NoText, list_items, text_blocks
from node.config.input.json_text import BadText, parse_json

TEXT = '[\n  {"key": "a\\"]", "value": null},\n  1e+5, -12.5,true, "é", [[], {}]\n]\n'


def outcome(parse, text: str):
    try:
        return list(parse(text))
    except BadText as error:
        return str(error)


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_any_split_and_any_damage_give_the_result_of_the_whole_text(size: int) -> None:
    def in_blocks(text: str):
        return list_items(text[start : start + size] for start in range(0, len(text), size))

    positions = range(1, len(TEXT))
    cut = [TEXT[:end] for end in positions]
    shortened = [TEXT[:at] + TEXT[at + 1 :] for at in positions]
    extended = [TEXT[:at] + extra + TEXT[at:] for at in positions for extra in ",]x"]
    for text in (TEXT, "[]", " [ ] ", *cut, *shortened, *extended):
        assert outcome(in_blocks, text) == outcome(parse_json, text), text


@pytest.mark.parametrize(("text", "error"), [(" \n", NoText), ("{}", NotAList), ('[{"a": 1, "a": 2}]', BadText)])
def test_other_texts_are_rejected(text: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        list(list_items([text]))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_characters_may_span_blocks_in_any_encoding(encoding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_list, "BLOCK_BYTES", 5)
    assert list(list_items(text_blocks(io.BytesIO(TEXT.encode(encoding))))) == json.loads(TEXT)


def test_an_endless_item_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_list, "ITEM_CHARS_MAX", 1 << 20)
    with pytest.raises(BadText, match="longer than 1 MiB"):
        list(list_items(['["', *["x" * (1 << 19)] * 100]))


def test_memory_does_not_grow_with_the_list() -> None:
    item = json.dumps({"value": "x" * 100_000}) + ","
    tracemalloc.start()
    try:
        count = sum(1 for _ in list_items(["[", *[item] * 200, "0]"]))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (count, peak < 2_000_000) == (201, True)
