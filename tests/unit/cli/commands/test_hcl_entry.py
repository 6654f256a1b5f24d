"""Config entries in HCL, as written in Consul's documentation, are equivalent to their JSON form."""

import json
import tracemalloc
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.terminal.input.hcl_entry import hcl_to_dict
from raftstate.acl import BadRules, parse_rules
from raftstate.acl.hcl import BadSyntax
from raftstate.entries import check_new_entry
from raftstate.model.values.input_warnings import WarningsTo
from tests.support.mutations import mutations

ROUTER = """
# who asks for the admin pages goes elsewhere
Kind = "service-router"
Name = "web"
Routes = [
  {
    Match {
      HTTP {
        PathPrefix = "/admin"   // not the exact path
        Methods    = ["GET", "POST"]
        Header = [{ Name = "x-debug", Exact = "1" }]
      }
    }
    Destination {
      Service               = "admin"
      RequestTimeout        = "15s"
      NumRetries            = 3
      RetryOnConnectFailure = true
      RetryOnStatusCodes    = [502, 503]
    }
  },
  { Match { HTTP { PathExact = "/grpc.Health/Check" } } },
]
"""
SPLITTER = """
kind = "service-splitter"
name = "web"
splits = [
  { weight = 99.5, service_subset = "v1" },
  { weight = 0.5 service_subset = "v2" }
]
"""
RESOLVER = """
Kind = "service-resolver"
Name = "web"
ConnectTimeout = "15s"
Subsets = {
  "v1" = { Filter = "Service.Meta.version == v1" }
  v2   = { Filter = "Service.Meta[\\"version\\"] == v2", OnlyPassing = false }
}
Failover = { "*" = { Targets = [{ Service = "other" }, { ServiceSubset = "v1" }] } }
LoadBalancer {
  Policy = "ring_hash"
  HashPolicies = [{ Field = "header", FieldValue = "x-user" }]
}
"""
DEFAULTS = """
Kind = "service-defaults"
Name = "web"
Protocol = "grpc"
MaxInboundConnections = 100
UpstreamConfig {
  Defaults { PassiveHealthCheck { Interval = "10s", MaxFailures = 3 } }
  Overrides = [{ Name = "db", Protocol = "tcp" }]
}
"""


@pytest.mark.parametrize("text", [ROUTER, SPLITTER, RESOLVER, DEFAULTS])
def test_consul_entry_kinds_are_parsed(text: str) -> None:
    entry = hcl_to_dict(text)
    kind, name = entry.pop("Kind", "") or entry.pop("kind"), entry.pop("Name", "") or entry.pop("name")
    check_new_entry(kind, name, entry)


def test_nested_blocks_map_to_the_right_fields() -> None:
    first, second = hcl_to_dict(ROUTER)["Routes"]
    assert first["Match"] == {
        "HTTP": {
            "PathPrefix": "/admin", "Methods": ["GET", "POST"], "Header": [{"Name": "x-debug", "Exact": "1"}],
        }
    }  # fmt: skip
    assert first["Destination"]["NumRetries"] == 3
    assert first["Destination"]["RetryOnConnectFailure"] is True
    assert second == {"Match": {"HTTP": {"PathExact": "/grpc.Health/Check"}}}
    assert [split["weight"] for split in hcl_to_dict(SPLITTER)["splits"]] == [99.5, 0.5]
    assert hcl_to_dict('Subsets "v1" { OnlyPassing = true }\nSubsets "v2" {}') == {
        "Subsets": {"v1": {"OnlyPassing": True}, "v2": {}}
    }
    assert hcl_to_dict("Splits { Weight = 90 }\nSplits { Weight = 10 }\nA { }") == {
        "Splits": [{"Weight": 90}, {"Weight": 10}], "A": {},
    }  # fmt: skip


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("Kind = service-router", "Kind: the value must be"),
        ('Kind = "a"\nKind = "b"', "Kind is given twice"),
        ('Subsets "v1" {}\nSubsets "v1" {}', "Subsets.v1 is given twice"),
        ('Kind = "a', "line 1"),
        ("Kind = <<EOT\nx\n", "line 1"),
        ("A { B { C = [1, x] } }", "A.B.C[1]"),
        ("a = 1e999", "too large"),
        pytest.param("\na = " + "9" * 6000, "line 2: a number is too large", id="digits"),
        pytest.param("a = 0x" + "f" * 300, "too large", id="hexadecimal"),
        pytest.param("a " + '"x" ' * 5000 + "{}", "more than 100 levels", id="labels"),
    ],
)
def test_parse_errors_are_reported(text: str, says: str) -> None:
    with pytest.raises(BadSyntax) as refused:
        hcl_to_dict(text)
    assert says in str(refused.value)


names = st.from_regex(r"[A-Za-z_][A-Za-z0-9_]{0,8}", fullmatch=True)
values: st.SearchStrategy[Any] = st.recursive(
    st.booleans() | st.integers(-(2**40), 2**40) | st.text(st.characters(codec="ascii", exclude_categories=["C"])),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.from_regex(r"[A-Za-z_]\w{0,8}", fullmatch=True), inner)
    ),
    max_leaves=20,
)


def hcl(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + "\n".join(f"{json.dumps(key)} = {hcl(each)}" for key, each in value.items()) + "}"
    return "[" + ", ".join(map(hcl, value)) + "]" if isinstance(value, list) else json.dumps(value)


@pytest.mark.slow
@given(st.dictionaries(names, values, max_size=5))
def test_written_hcl_round_trips(entry: dict[str, Any]) -> None:
    assert hcl_to_dict("\n".join(f"{key} = {hcl(value)}" for key, value in entry.items())) == entry


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("a = <<EOF\none\n  two\nEOF\nb = 1", "one\n  two\n"),
        ("a = <<-EOF\n    one\n      two\n    EOF\nb = 1", "one\n  two\n"),
        ('a = <<E_1\nEOF "quoted" # no comment\nE_1\nb = 1', 'EOF "quoted" # no comment\n'),
        ("a = <<EOF\nEOF\nb = 1", ""),
    ],
)
def test_heredocs(text: str, value: str) -> None:
    assert hcl_to_dict(text) == {"a": value, "b": 1}


@pytest.mark.parametrize(
    ("text", "value", "warning"),
    [
        ("service web { a.b = 1 }", {"service": {"web": {"a.b": 1}}}, ""),
        ("a = [1e3, -1.5E-1, .5, 0x1F, 07]", {"a": [1000, -0.15, 0.5, 31, 7]}, ""),
        ('a = "${f("x", {})}"\nb {}', {"a": '${f("x", {})}', "b": {}}, ""),
        ('a "${f("x")}" {}', {"a": {'${f("x")}': {}}}, ""),
        ('a = ["${", "}"]', {"a": ["${", "}"]}, ""),
        ("a = 0600", {"a": 600}, "octal, 384"),
        ("a = <<-E\n    x\n  E", {"a": "x\n"}, "indentation"),
        ("a = <<-E\n  x\n  E", {"a": "x\n"}, ""),
    ],
)
def test_hcl_1_is_accepted_and_differences_get_a_warning(text: str, value: Any, warning: str) -> None:
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        assert hcl_to_dict(text) == value
    assert [warning in item for item in warnings] == ([True] if warning else [])


def test_a_long_string_needs_little_memory() -> None:
    value = "x" * 1_000_000
    tracemalloc.start()
    try:
        assert hcl_to_dict(f'a = "{value}"') == {"a": value}
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10 * len(value)
    with pytest.raises(BadSyntax, match="line 1: a string is longer than 4 MiB"):
        hcl_to_dict(f'a = "{value * 12}"')


PIECES = [*'"\\{}[],=#.-09eé٣ \n\r\0', "${", "/*", "*/", "<<-E\n", "\nE\n", "0x", '"x" ', "a {", "\\u", "\\ud800"]
SAMPLES = [SPLITTER, RESOLVER, 'key "a" { policy = "read" }\n', 'a b { c = <<-E\n x\n E\n d = [01, "${f("x")}"] }\n']


def test_damaged_text_is_parsed_or_gets_a_short_error() -> None:
    errors = []
    for text in mutations(SAMPLES, PIECES, 2000):
        with suppress(BadRules):
            parse_rules(text, new=True)
        try:
            json.dumps(hcl_to_dict(text), allow_nan=False)
        except BadSyntax as error:
            errors.append(str(error))
    assert 200 < len(errors) < 1800, "both outcomes are covered"
    assert max(map(len, errors)) < 400
