"""Output and exit codes of commands invoked as ``consul``, which scripts rely on."""

import base64
import json
import sys
from typing import Any

import pytest

from cli.main import main
from tests.support.api.fake_agent import agent


@pytest.fixture
def as_consul(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/usr/bin/consul"])


def run(answer: Any, *words: str, status: int = 200) -> tuple[int, list[tuple[str, str]]]:
    with agent(lambda n, path: (status, json.dumps(answer).encode(), {})) as fake:
        code = main([*words, "-http-addr", fake.address])
        return code, [request[:2] for request in fake.requests]


def row(key: str) -> dict[str, Any]:
    value = base64.b64encode(b"1").decode()
    return {"Key": key, "Value": value, "Flags": 0, "LockIndex": 0, "CreateIndex": 1, "ModifyIndex": 1}


@pytest.mark.usefixtures("as_consul")
def test_errors_use_consuls_exit_code(capsys: pytest.CaptureFixture[str]) -> None:
    nobody = ("-http-addr", "127.0.0.1:1", "-wait", "1ms")
    assert main(["kv", "get"]) == 1, "a usage error"
    assert main(["kv"]) == 1
    assert main(["kv", "get", "a", *nobody]) == 1, "no agent"
    assert main(["intention", "check", "a", "b", *nobody]) == 2, "1 says that the connection is denied"
    assert main(["nonsense"]) == main([]) == 127
    assert main(["kv", "-help"]) == 0
    assert "Traceback" not in capsys.readouterr().err


def test_keys_are_listed_up_to_the_separator_only_when_invoked_as_consul(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "separator" not in run(["a/b/c"], "kv", "get", "-keys", "a/")[1][-1][1]
    monkeypatch.setattr(sys, "argv", ["consul"])
    assert "separator=%2F" in run(["a/b/"], "kv", "get", "-keys", "a/")[1][-1][1]
    assert "separator" not in run(["a/b/c"], "kv", "get", "-keys", "-recurse", "a/")[1][-1][1]
    assert "separator=-" in run(["a/b/c"], "kv", "get", "-keys", "-separator=-", "a/")[1][-1][1]
    capsys.readouterr()
    assert run(None, "kv", "get", "-recurse", "none/", status=404)[0] == 0
    assert capsys.readouterr().out == ""


def test_lock_and_missing_key_messages_match_what_scripts_expect(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for flag, said in (("acquire", "Success! Lock acquired on: k\n"), ("release", "Success! Lock released on: k\n")):
        assert run(True, "kv", "put", f"-{flag}", "-session", "s", "k", "v")[0] == 0
        assert capsys.readouterr().out == said
    assert run(None, "kv", "get", "k", status=404)[0] == 1
    assert "No key exists at: k" in capsys.readouterr().err


def test_a_session_is_used_only_to_acquire_or_release_a_lock(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(True, "kv", "put", "-session", "s", "k", "v")[0] == 0
    assert "Warning: lictor kv put: -session has no effect without -acquire" in capsys.readouterr().err


def test_key_details_have_blank_lines_only_between_keys(capsys: pytest.CaptureFixture[str]) -> None:
    assert run([row("a"), row("b")], "kv", "get", "-recurse", "-detailed", "")[0] == 0
    lines = capsys.readouterr().out.splitlines()
    assert [place for place, line in enumerate(lines) if not line] == [7]
    assert lines[-1] == "Value            1"


def test_values_of_several_keys_are_piped_unchanged(capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    rows = [row("a") | {"Value": base64.b64encode(b"x\r\n\x01\xff").decode()}, row("b") | {"Value": None}]
    assert run(rows, "kv", "get", "-recurse", "")[0] == 0
    assert capfdbinary.readouterr().out == b"a:x\r\n\x01\xff\nb:\n"
    assert run(rows, "kv", "get", "-recurse", "-base64", "")[0] == 0
    assert capfdbinary.readouterr().out == b"a:eA0KAf8=\nb:\n"
    assert run(rows[:1], "kv", "get", "-detailed", "a")[0] == 0
    assert capfdbinary.readouterr().out.endswith(b"Value            x\r\n\x01\xff\n")


def test_all_keys_are_deleted_by_recurse_without_a_prefix(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(True, "kv", "delete", "-recurse") == (0, [("DELETE", "/v1/kv/?recurse=")])
    assert main(["kv", "delete"]) == 2
    assert "expects KEY" in capsys.readouterr().err


def test_intention_check_prints_one_word_on_stdout(capsys: pytest.CaptureFixture[str]) -> None:
    for allowed, word in ((True, "Allowed\n"), (False, "Denied\n")):
        found = {"Allowed": allowed, "Reason": "no intention matches"}
        assert run(found, "intention", "check", "web", "db")[0] == (0 if allowed else 1)
        printed = capsys.readouterr()
        assert (printed.out, printed.err) == (word, "no intention matches\n")


@pytest.mark.usefixtures("as_consul")
def test_intentions_are_listed_in_consuls_columns(capsys: pytest.CaptureFixture[str]) -> None:
    found = {"ID": "i-1", "SourceName": "web", "DestinationName": "db", "Action": "deny", "Precedence": 9}
    assert run([found], "intention", "list")[0] == 0
    head, line = capsys.readouterr().out.splitlines()
    assert head.split() == ["ID", "Source", "Action", "Destination", "Precedence"]
    assert line.split() == ["i-1", "web", "deny", "db", "9"]
    assert run([], "intention", "list")[0] == 2
    assert capsys.readouterr() == ("", "There are no intentions.\n")


def test_operators_see_the_protocol_and_plain_durations(capsys: pytest.CaptureFixture[str]) -> None:
    server = {
        "Node": "a",
        "ID": "a",
        "Address": "10.0.0.1:8300",
        "Leader": True,
        "Voter": True,
        "ProtocolVersion": "3",
    }
    assert run({"Servers": [server], "Nodes": [], "Outage": ""}, "operator", "raft", "list-peers")[0] == 0
    head, line = capsys.readouterr().out.splitlines()
    assert (head.split()[-1], line.split()[-1]) == ("RaftProtocol", "3")
    settings = {
        "CleanupDeadServers": True,
        "LastContactThreshold": "200ms",
        "RedundancyZoneTag": "",
        "ModifyIndex": 1,
    }
    assert run(settings, "operator", "autopilot", "get-config")[0] == 0
    assert capsys.readouterr().out.splitlines() == [
        "CleanupDeadServers = true",
        "LastContactThreshold = 200ms",
        'RedundancyZoneTag = ""',
    ]
