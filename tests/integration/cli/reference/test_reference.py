"""The generated pages of ``docs/``, and the examples in every command's help."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from cli.command_table import TOP_LEVEL_COMMANDS, load
from cli.reference.pages import DOCS, PAGES
from cli.terminal import agent_flags
from cli.terminal.flags import parse, usage
from node.config.consul.keys import KEYS
from node.observability.diagnosis.reference import all_codes

COMMANDS = {name: command for word in TOP_LEVEL_COMMANDS for name, command in load(word).items()}


@pytest.mark.parametrize("name", PAGES)
def test_the_pages_match_the_declarations(name: str) -> None:
    assert (DOCS / name).read_text() == PAGES[name](), "write them anew: python -m cli.reference"


def test_the_reference_has_one_line_for_each_command() -> None:
    lines = re.findall(r"^- `([a-z][^`]*)`: (.+)\.$", PAGES["commands.md"]().replace("\\", ""), re.MULTILINE)
    assert lines == [(name, command.summary) for name, command in COMMANDS.items()]


def test_the_reference_has_each_finding_once_with_its_cause_and_severity() -> None:
    rows = re.findall(r"^\| `?([\w-]+)[^|]* \| (\w+) \| (`.+`) \|$", PAGES["findings.md"](), re.MULTILINE)
    listed = [(name.strip("`"), cause, severity) for cause, severity, names in rows for name in names.split(", ")]
    assert sorted(listed) == sorted((code.id, code.cause or "varies", code.severity.label) for code in all_codes())


def test_no_flag_is_described_only_by_a_configuration_key() -> None:
    for name, command in COMMANDS.items():
        for flag in command.flags:
            assert flag.help, (name, flag.name)
            assert not re.search(r"configuration key \S+$", flag.help), (name, flag.name)


def test_an_agent_flag_that_does_nothing_is_described_so() -> None:
    prefixes = {"not needed": "no effect", "ignored": "no effect", "unsupported": "not supported"}
    for name, key, _, flag in agent_flags._ALL:
        stated = [prefix for prefix in dict.fromkeys(prefixes.values()) if flag.help.startswith(prefix)]
        assert stated == ([prefixes[KEYS[key].handling]] if KEYS[key].handling in prefixes else []), name


def test_man_pages_and_completion_are_generated_for_packages(tmp_path: Path) -> None:
    subprocess.run([sys.executable, DOCS.parents[1] / "packaging" / "cli_texts.py", tmp_path], check=True)
    assert "lictor session list" in (tmp_path / "man1" / "lictor-session.1").read_text()
    assert "register" in (tmp_path / "lictor.bash").read_text()


@pytest.mark.parametrize("name", COMMANDS)
def test_the_help_shows_every_flag_and_a_valid_example(name: str) -> None:
    command = COMMANDS[name]
    text = usage(command, name)
    for flag in command.flags:
        assert re.search(rf"^  -{flag.name} .*{re.escape(flag.help)}", text, re.MULTILINE), flag.name
    if any(not flag.group for flag in command.flags) or command.arguments:
        assert command.example, "an example is missing"
    words = shlex.split(command.example)
    typed = words[: next((place for place, word in enumerate(words) if word in (">", "|")), len(words))]
    parse(command, name, typed)


def test_each_command_runs_its_function_with_all_decorators() -> None:
    for name, command in COMMANDS.items():
        run = command.run
        named = getattr(sys.modules[run.__module__], run.__name__, run)
        assert named is run, f"{name}: what decorates the function as well belongs below commands.add"
