"""Untrusted text in command output cannot control the terminal, forge a line or crash the command."""

import io
import json
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.terminal import output
from cli.terminal.output import Styled, echo, note, one_line, print_json, print_table, print_value
from proxy.logs.console import escape_controls

EVIL = "\x1b]0;title\x07\x1b[2J\rroot\u202etxt.exe\x9b31m\ud800"


class Terminal(io.StringIO):
    """A stdout that is a terminal."""

    def isatty(self) -> bool:
        return True


@given(st.text())
def test_control_characters_never_reach_the_terminal(text: str) -> None:
    assert not set(one_line(text)) & set(map(chr, (*range(32), *range(127, 160))))
    assert not set(escape_controls(text)) & (set(map(chr, (*range(32), *range(127, 160)))) - {"\n", "\t"})


def test_text_in_other_scripts_stays_as_it_is() -> None:
    text = "Überprüfung – проверка – 検査 – 👩‍🔧"
    assert one_line(text) == escape_controls(text) == text


def test_every_output_function_escapes(capsys: pytest.CaptureFixture[str]) -> None:
    echo(EVIL)
    note(EVIL)
    print_table((EVIL,), [(EVIL + "\n2nd",)])
    print_json({EVIL[:-1]: [EVIL[:-1]]})
    printed = capsys.readouterr()
    assert "\\x1b[2J\\rroot\\u202etxt.exe\\x9b31m\\ud800" in printed.out
    assert "\\n2nd" in printed.out
    assert not set(printed.out + printed.err) & set(EVIL) - set("]0;title[2Jroottxt.exe31m")


def test_escaped_json_keeps_its_value(capsys: pytest.CaptureFixture[str]) -> None:
    value = {"a": "\x1b[31m\x7f\x9b\u2028 Ü"}
    print_json(value)
    assert json.loads(capsys.readouterr().out) == value


def test_only_our_own_colours_are_printed_and_only_to_terminals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    terminal = Terminal()
    monkeypatch.setattr(sys, "stdout", terminal)
    echo(Styled("ok", "green"), "\x1b[31mred")
    print_table(("Status", "N"), [(Styled("critical", "red"), 1), ("-", 2)])
    assert terminal.getvalue().splitlines() == [
        "\x1b[32mok\x1b[0m \\x1b[31mred", "Status    N", "\x1b[31mcritical\x1b[0m  1", "-         2",
    ]  # fmt: skip
    monkeypatch.setenv("NO_COLOR", "1")
    assert not output.has_colours()


def test_a_stored_value_is_raw_in_a_pipe_and_escaped_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    value = b"\x00\xff\x1b[2J"
    program = "import sys; from cli.terminal.output import print_value; print_value(bytes(eval(sys.argv[1])))"
    done = subprocess.run([sys.executable, "-c", program, repr(value)], capture_output=True, check=True)
    assert done.stdout == value + b"\n"
    terminal = Terminal()
    monkeypatch.setattr(sys, "stdout", terminal)
    print_value(value)
    assert terminal.getvalue() == "\\x00\\xff\\x1b[2J\n"
