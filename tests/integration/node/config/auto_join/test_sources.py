"""Auto-join entries: their syntax and validation, and commands."""

import os
import sys
from pathlib import Path

import pytest

from node.config.auto_join import command, resolver
from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.lookup import look_up
from node.config.auto_join.sources import describe, is_source, parse_source
from node.config.auto_join.syntax import parse_pairs
from tests.support.promises import eventually
from tests.support.system.managed import runs


@pytest.mark.parametrize(
    ("text", "pairs"),
    [
        ("", {}),
        (" a = b+c   d=e/f ", {"a": "b+c", "d": "e/f"}),
        (r'"k \\\" y"="a \" b=" c=""', {'k \\" y': 'a " b=', "c": ""}),
        (r'a="\t\x41\101\u00e9é" zone=us-(west|east)\d.+', {"a": "\tAAéé", "zone": r"us-(west|east)\d.+"}),
    ],
)
def test_pairs(text: str, pairs: dict[str, str]) -> None:
    assert parse_pairs(text) == pairs


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("provider=aws secret_access_key=hunter2=", "expected key=value at character 39"),
        ("provider=aws secret_access_key=a hunter2", "expected key=value"),
        ('provider=aws secret_access_key="hunter2', "expected key=value"),
        (r'provider=aws secret_access_key="hunter2\q"', "invalid escape"),
        ("provider=aws region=a region=hunter2", "duplicate"),
        ("provider=aws", "needs tag_key"),
        ("provider=aws tag_key=k endpoint=https://u:hunter2@localhost", "endpoint must be"),
        ("provider=gce label_key=k", "both label_key and label_value"),
        ("provider=azure tag_name=a tag_value=b vm_scale_set=c", "needs either"),
        ("provider=k8s", "provider k8s is not supported"),
        ("tag_key=k secret_access_key=hunter2", "provider is missing"),
        ("exec=", "needs a command"),
        ("exec=list 'hunter2", "unclosed quote"),
        ("exec=TOKEN=hunter2 list", "without a shell"),
    ],
)
def test_errors_never_quote_a_secret(entry: str, message: str) -> None:
    with pytest.raises(AutoJoinError, match=message) as raised:
        parse_source(entry)
    assert "hunter2" not in str(raised.value) + describe(entry)


def test_settings_that_consul_ignores_are_warnings() -> None:
    source = parse_source("provider=aws tag_key=k addr_type=v5 tag_vlaue=x secret_access_key=hunter2")
    assert [warning.split()[0] for warning in source.warnings] == ["tag_vlaue", "addr_type", "access_key_id"]
    assert str(source) == "provider=aws tag_key=k"
    assert "hunter2" not in repr(source)


@pytest.mark.parametrize(
    "entry", ["10.0.0.1:8301", "[::1]", "exec.example", '{{ GetAllInterfaces | include "a" "=" }}']
)
def test_addresses_are_not_sources(entry: str) -> None:
    assert not is_source(entry)


async def run(text: str) -> list[str]:
    return await look_up(parse_source(f"exec={text}"), os.environ)


async def test_a_command_prints_addresses() -> None:
    assert await run("echo '127.0.0.2  127.0.0.3:1' ::1 [::1]:2 ::1") == [
        "127.0.0.2",
        "127.0.0.3:1",
        "::1",
        "[::1]:2",
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("echo 127.0.0.2 ; true", "item 2 of the result is not an IP address"),  # no shell
        ("echo 127.0.0.2:70000", "item 1"),
        ("echo hunter2", "item 1"),
        ("sh -c 'echo hunter2 >&2; exit 3'", "exited with status 3"),
        ("/nonexistent hunter2", "cannot run the command: No such file"),
        ("yes hunter2", "printed more than 65536 bytes"),
    ],
)
async def test_failed_commands(text: str, message: str) -> None:
    with pytest.raises(AutoJoinError, match=message) as raised:
        await run(text)
    assert "hunter2" not in str(raised.value)


async def test_a_timeout_kills_the_commands_children(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "TIMEOUT_S", 1.0)
    with pytest.raises(AutoJoinError, match="did not finish within 1 s"):
        await run(f"sh -c 'sleep 600 & echo $! > {tmp_path}/pid'")
    await eventually(lambda: not runs(int((tmp_path / "pid").read_text())))


async def test_addresses_follow_the_lookups_and_outlast_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(resolver, "FIRST_INTERVAL_S", 0.02)
    listing = tmp_path / "servers"
    hanging = f"exec={sys.executable} -c 'import signal; signal.pause()'"
    async with resolver.JoinAddresses(["localhost", hanging, f"exec=cat {listing}"], 0.02).watch() as addresses:
        assert addresses == ["localhost"]
        listing.write_text("127.0.0.2")
        await eventually(lambda: addresses == ["localhost", "127.0.0.2"])
        listing.write_text("127.0.0.3")
        await eventually(lambda: addresses == ["localhost", "127.0.0.3"])
        caplog.clear()
        listing.unlink()
        await eventually(lambda: "exec=cat failed" in caplog.text)
        assert addresses == ["localhost", "127.0.0.3"]
