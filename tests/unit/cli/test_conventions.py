"""What users expect of every command."""

import json
import logging

import pytest

from cli.local.cluster.layout import Plan
from cli.local.cluster.log_lines import fields_of
from cli.main import TOP_LEVEL_COMMANDS, load, main
from cli.terminal.command_lines import on_node
from proxy.logs.formats import JsonFormatter, KeyValueFormatter


def test_whatever_lists_or_shows_takes_json():
    commands = {name: command for word in TOP_LEVEL_COMMANDS for name, command in load(word).items()}
    verbs = ("List", "Show", "Print", "Export", "Stream", "Estimate", "Check")
    showing = {name for name, command in commands.items() if command.summary.startswith(verbs)}
    without = {name for name in showing if all(flag.name != "json" for flag in commands[name].flags)}
    assert without == {"completion", "completion names"}  # the shells define these formats


@pytest.mark.parametrize(("word", "is_typo"), [("leader", False), ("lead", False), ("level", False), ("leav", True)])
def test_only_a_typo_suggests_to_leave(capsys, word, is_typo):
    assert main([word]) == 2
    assert ("'leave'" in capsys.readouterr().err) == is_typo


@pytest.mark.parametrize("name", ["cluster.TOML", "cluster.conf"])
def test_a_cluster_file_is_validated_under_any_name(tmp_path, capsys, name):
    (tmp_path / name).write_text(Plan(1, 0).toml())
    assert main(["validate", "-json", str(tmp_path / name)]) == 0
    assert json.loads(capsys.readouterr().out) == {"Valid": True, "Problems": []}


def test_the_command_for_another_node_has_neither_the_old_address_nor_the_token():
    words = ["--http-addr=a", "-token", "secret", "-service-id", "a b", "--", "app", "-token", "x"]
    rest = "-token TOKEN -service-id 'a b' -- app -token x"
    assert on_node("connect", words, "b", is_address=True) == f"Run: lictor connect -http-addr b {rest}"
    assert on_node("connect", words, "b", is_address=False) == f"Run on b: lictor connect {rest}"


def test_a_log_file_gives_the_same_json_as_an_agent():
    record = logging.makeLogRecord({"name": "lictor", "levelname": "WARNING", "msg": 'é "€" \\n\n\x1b'})
    assert fields_of(KeyValueFormatter().format(record)) == json.loads(JsonFormatter().format(record))


def test_both_log_commands_have_the_same_flags():
    commands = (load("logs")["logs"], load("cluster")["cluster logs"])
    first, second = ({(flag.name, *flag.aliases) for flag in command.flags} for command in commands)
    assert first == second
