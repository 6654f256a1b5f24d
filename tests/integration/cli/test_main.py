"""Top-level ``lictor`` help, completion, the web UI's address, and servers that are not agents."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from cli.command_table import GROUPS, TOP_LEVEL_COMMANDS, load
from cli.main import find, main
from cli.terminal.flags import parse
from tests.support.api.fake_agent import agent


def test_the_help_lists_every_command_once() -> None:
    assert Counter(word for words in GROUPS.values() for word in words) == Counter(list(TOP_LEVEL_COMMANDS))


def test_the_help_starts_with_valid_commands_for_beginners(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["-help"]) == 0
    lines = re.findall(r"^  lictor (.*?)  ", capsys.readouterr().out.partition("\nCommands:\n")[0], re.MULTILINE)
    assert lines[0] == "demo"
    assert {"status", "check", "health", "why"} <= {line.split()[0] for line in lines}
    for word, *arguments in map(str.split, lines):
        name, arguments = find(load(word), word, arguments)
        parse(load(word)[name], name, arguments)


def test_bash_completes_commands_and_flags() -> None:
    script = """
        source <(lictor completion bash)
        COMP_WORDS=(lictor services reg) COMP_CWORD=2; _lictor; echo "${COMPREPLY[@]}"
        COMP_WORDS=(lictor kv get -rec) COMP_CWORD=3; _lictor; echo "${COMPREPLY[@]}"
    """
    environment = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True, env=environment)
    assert done.stdout.split() == ["register", "-recurse"]


def test_an_unknown_shell_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["completion", "csh"]) == 2
    assert "bash, zsh, fish" in capsys.readouterr().err


def test_the_web_ui_address_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    with agent(lambda number, path: (200, b'"127.0.0.1:8300"')) as fake:
        assert main(["ui", "-print", "-http-addr", fake.address]) == 0
        assert capsys.readouterr().out == f"http://{fake.address}/ui/\n"
    assert main(["ui", "-http-addr", "unix:///run/agent.sock"]) == 2


@pytest.mark.parametrize("status", [200, 404])
def test_another_web_server_is_not_mistaken_for_an_agent(status: int, capsys: pytest.CaptureFixture[str]) -> None:
    page = (status, b"<!doctype html><title>Welcome</title>", {"Content-Type": "text/html; charset=utf-8"})
    with agent(lambda number, path: page) as fake:
        assert main(["members", "-http-addr", fake.address]) == 3
    said = capsys.readouterr()
    assert "not a Lictor agent" in said.err
    assert "Welcome" not in said.out + said.err
