"""Small input that would grow without limit is refused before it grows."""

from unittest import mock

import pytest

from cli.commands.apply.formats import parse_documents
from node.api.http.endpoints.txn import Operation
from node.config.input import consul_json
from node.config.toml_text import BadToml, parse_toml
from raftstate.user_errors import InvalidFile


def _nested(first: str, level: str, levels: int) -> str:
    lines = (f"a{n}: &a{n} " + level % ", ".join([f"*a{n - 1}"] * 9) for n in range(1, levels + 1))
    return "\n".join([f"a0: &a0 {first}", *lines, ""])


@pytest.mark.parametrize(
    "text",
    [
        _nested("x", "[%s]", 7),
        _nested("{k: v}", "{<<: [%s]}", 7),
        _nested("x" * 20_000, "[%s]", 4),
        "---\n".join([_nested("x", "[%s]", 6)] * 3),
    ],
    ids=["lists", "merges", "text", "documents"],
)
def test_aliases_of_aliases_are_limited(text: str) -> None:
    with pytest.raises(InvalidFile, match="its aliases repeat more than"):
        parse_documents(text, "mesh.yaml")


@pytest.mark.parametrize("text", ["a: &a [*a]", "a: &a {<<: *a}"])
def test_a_value_cannot_contain_itself(text: str) -> None:
    with pytest.raises(InvalidFile, match="nested too deeply"):
        parse_documents(text, "mesh.yaml")


def test_many_rows_can_share_a_large_value() -> None:
    permissions = ", ".join(f"{{Action: allow, HTTP: {{PathPrefix: /p{number}}}}}" for number in range(100))
    rows = "".join(f"- {{Source: s{number}, Destination: api, Permissions: *all}}\n" for number in range(1000))
    [document] = parse_documents(f"all: &all [{permissions}]\nIntentions:\n{rows}", "mesh.yaml")
    assert len(document["Intentions"][-1]["Permissions"]) == 100


@pytest.mark.parametrize("part", ["a", '"a=,"', " 'a' "])
@pytest.mark.parametrize("line", ["%s = 1", "[%s]", "[[%s]]", 'x = """\\""""\ny = {z = "#", %s = 1}'])
def test_a_dotted_key_is_measured_before_it_is_parsed(line: str, part: str) -> None:
    with mock.patch("tomllib.loads", side_effect=AssertionError), pytest.raises(BadToml, match="128 levels"):
        parse_toml(line % ".".join([part] * 200))


@pytest.mark.parametrize("line", ['x = "\\"%s"', "x = '%s'", 'x = """\n"%s""""', "x = '''\n'%s'''", "x = 1 # %s"])
def test_other_dots_do_not_count(line: str) -> None:
    assert parse_toml(line % ("a." * 200) + f"\ny = {[1.5] * 200}").keys() == {"x", "y"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_list_is_counted_before_its_items_are_converted(encoding: str) -> None:
    refuse = mock.Mock(side_effect=OverflowError)
    with pytest.raises(OverflowError):
        consul_json.loads("[1, 2, 3]".encode(encoding), tuple[Operation, ...], check_length=refuse)
    refuse.assert_called_once_with(3)
