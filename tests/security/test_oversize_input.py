"""Deep nesting and huge numbers get a clear error, in every route's body and in every file format."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cli.commands.validate.command import file_problems
from node.api.http.endpoints.table import all_routes
from node.config.file import parse_config
from node.config.sources import parse_value
from node.errors import ConfigErrors
from tests.support.api.acl import ROOT, ask, guarded
from tests.support.api.bodies import BODIES, CONFIG_ENTRIES, SERVICE

HOLE = "@hole@"
UNDECODABLE = ("9" * 400, "-" + "9" * 5000, "[" * 200 + "]" * 200, "[" * 2000 + "]" * 2000)
"""Values, in the syntax that all formats share, which no field can take."""
LARGE = (str(2**63), str(2**64 - 1), str(-(2**63)), str(2**64), str(-(2**64)), "9" * 308, "1e300")
"""Numbers that only a field's own validation can reject."""


def with_holes(value: Any, kinds: tuple[type, ...]) -> Iterator[Any]:
    """Yield a copy of a value for each of its parts of these types, with `HOLE` in that part's place."""
    if type(value) in kinds:
        yield HOLE
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from (value | {key: changed} for changed in with_holes(item, kinds))
    elif isinstance(value, list):
        for at, item in enumerate(value):
            yield from ([*value[:at], changed, *value[at + 1 :]] for changed in with_holes(item, kinds))


def filled(value: Any, text: str) -> str:
    return json.dumps(value).replace(f'"{HOLE}"', text)


async def test_no_route_fails_on_what_cannot_be_decoded(tmp_path: Path) -> None:
    failures = []
    async with guarded(tmp_path) as node:
        for route in all_routes():
            if route.body in (None, bytes):
                continue
            path = re.sub(r"\{[^}]*\}", "dns", route.path.replace("{address}", f"127.0.0.1:{node.port}"))
            path += "?source=a&destination=b" if path.endswith("/exact") else ""
            for text in UNDECODABLE:
                status, said, _ = await ask(node, route.methods[0], path, ROOT, data=filled({"Meta": HOLE}, text))
                if status < 400 or status == 500:
                    failures.append((path, text[:8], status, said[:80]))
    assert failures == []


async def test_no_numeric_field_fails_on_a_large_number(tmp_path: Path) -> None:
    failures = []
    async with guarded(tmp_path) as node:
        for endpoint, bodies in BODIES.items():
            method, path = endpoint.replace("{id}", "dns").split()
            for body in (holed for valid in bodies for holed in with_holes(valid, (int, float))):
                for text in LARGE:
                    status, said, _ = await ask(node, method, path, ROOT, data=filled(body, text))
                    if status >= 500:
                        failures.append((path, re.findall(rf".{{,30}}{HOLE}", json.dumps(body)), text, said[:80]))
    assert failures == []


async def test_an_integer_beyond_64_bits_works_as_text_or_as_a_float(tmp_path: Path) -> None:
    number = 2**64 + 1
    entry = {"Kind": "service-defaults", "Name": "a", "Meta": {"build": number}}
    async with guarded(tmp_path) as node:
        for path, body in (("/v1/config", entry), ("/v1/session/create", {"LockDelay": number})):
            assert (await ask(node, "PUT", path, ROOT, data=json.dumps(body)))[0] == 200
        assert f'"{number}"' in (await ask(node, "GET", "/v1/config/service-defaults/a", ROOT))[1]
    for name, text in (
        ("a.json", json.dumps(entry)),
        ("a.yaml", f"ConfigEntries:\n- {json.dumps(entry)}"),
        ("a.hcl", f'Kind = "service-defaults"\nName = "a"\nMeta {{ build = {number} }}'),
    ):
        assert list(file_problems(name, text, [])) == []
    assert parse_value("request_limits.rpc_rate", str(number)) == number


async def test_an_integer_that_cannot_be_stored_is_reported(tmp_path: Path) -> None:
    entry = json.dumps({"Kind": "proxy-defaults", "Name": "global", "Config": {"opaque": [2**64]}})
    async with guarded(tmp_path) as node:
        status, said, _ = await ask(node, "PUT", "/v1/config", ROOT, data=entry)
    assert (status, "64 bits" in said) == (400, True)
    assert "64 bits" in next(file_problems("a.json", entry, []))


@pytest.mark.parametrize("text", [*UNDECODABLE[:-1], "1e400"], ids=lambda text: f"{text[0]}*{len(text)}")
@pytest.mark.parametrize(
    ("name", "template"),
    [
        ("a.json", '{"Kind": "service-defaults", "Name": "a", "LocalRequestTimeoutMs": %s}'),
        ("a.json", '{"service": {"name": "a", "check": {"ttl": %s}}}'),
        ("a.json", '{"key": {"a": {"policy": %s}}}'),
        ("a.hcl", 'Kind = "service-resolver"\nName = "a"\nConnectTimeout = %s'),
        ("a.hcl", 'service { name = "a", check { ttl = %s } }'),
        ("a.yaml", "ConfigEntries:\n- {Kind: service-resolver, Name: a, ConnectTimeout: %s}"),
    ],
)
def test_every_file_format_reports_it(name: str, template: str, text: str) -> None:
    assert list(file_problems(name, template % text, []))


@pytest.mark.parametrize("text", [*UNDECODABLE, "0x" + "f" * 5000], ids=lambda text: f"{text[0]}*{len(text)}")
def test_toml_reports_it(text: str, tmp_path: Path) -> None:
    for template in ("[nodes.a]\nrpc_port = %s", "[request_limits]\nrpc_rate = %s"):
        with pytest.raises(ConfigErrors, match=r"too large|too deeply"):
            parse_config(template % text, tmp_path / "cluster.toml")
    assert parse_value("request_limits.rpc_rate", text) == text, "its setting then rejects it as text"


def test_yaml_that_contains_itself_is_reported() -> None:
    assert "too deeply" in next(file_problems("a.yaml", "ConfigEntries: &a [*a, *a]", []))


def test_no_numeric_field_of_a_file_fails_on_a_large_number() -> None:
    for document in ({"service": SERVICE}, *CONFIG_ENTRIES):
        for holed in with_holes(document, (int, float)):
            for text in LARGE:
                assert all(file_problems("a.json", filled(holed, text), []))


async def test_an_overflow_outside_the_encoding_is_a_bug(tmp_path: Path, monkeypatch, caplog) -> None:
    monkeypatch.setattr("node.api.http.server.pipeline.screen", Mock(side_effect=OverflowError))
    async with guarded(tmp_path) as node:
        assert (await ask(node, "PUT", "/v1/session/create", ROOT, json={"LockDelay": 2**64}))[0] == 500
    assert "OverflowError" in caplog.text
