"""Flag parsing: single and double dashes, clear errors, suggestions and help."""

import subprocess
import sys

import pytest

from cli.command_table import TOP_LEVEL_COMMANDS, load
from cli.errors import UsageError
from cli.main import ALIASES, find, main
from cli.terminal.flags import (
    Args,
    Command,
    Flag,
    HelpRequested,
    argument_count_range,
    duration,
    parse,
    port,
    ratio,
    usage,
    whole_number,
)
from raftstate.model.values.input_warnings import WarningsTo


def _command(**more: object) -> Command:
    flags = (
        Flag("name", "a name", "NAME"),
        Flag("port", "a port", "PORT", parse=port),
        Flag("register", "register", switch=True),
        Flag("tag", "tags", many=True),
        Flag("from", "source", aliases=("source",)),
    )
    return Command("Do it", lambda args: 0, flags, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "typed",
    [
        ["-name", "web", "-port", "80", "-register"],
        ["--name", "web", "--port", "80", "--register"],
        ["-name=web", "--port=80", "-register=true"],
        ["-register", "-port=80", "-name", "web"],
    ],
)
def test_both_dash_forms_mean_the_same(typed: list[str]) -> None:
    args = parse(_command(), "do", typed)
    assert (args.text("name"), args.number("port"), args.boolean("register")) == ("web", 80, True)


def test_a_value_may_look_like_a_flag() -> None:
    assert parse(_command(), "do", ["-name", "-odd", "-from=-x"]).text("name") == "-odd"


@pytest.mark.parametrize("text", ["-1.5", "-.5", "-", "- milk", "-----BEGIN CERTIFICATE-----\nMII=", "---"])
def test_an_argument_that_is_not_a_flag_is_positional(text: str) -> None:
    assert parse(_command(arguments="A [B]"), "do", ["a", text]).positional == ["a", text]


def test_a_positional_that_looks_like_a_flag_can_follow_two_dashes() -> None:
    words = _command(arguments="A [B]")
    assert parse(words, "do", ["a", "--", "-Xmx1g"]).positional == ["a", "-Xmx1g"]
    with pytest.raises(UsageError, match=r"unknown flag -Xmx1g.* If -Xmx1g is not a flag, put -- before it"):
        parse(words, "do", ["a", "-Xmx1g"])


def test_the_last_value_of_a_key_wins() -> None:
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        args = parse(_command(), "do", ["-tag", "a=1", "-tag", "b=", "-tag", " b=", "-tag", "a=2"])
        assert args.pairs("tag") == {"a": "2", "b": ""}
    assert warnings == ["flag -tag sets 'a' more than once; the last value is used"]


def test_the_last_of_a_repeated_flag_wins_and_the_warning_shows_no_value() -> None:
    warnings: list[str] = []
    typed = ["-from", "s3cret", "-register", "-port=1", "-source", "other", "-register=false", "-port=1"]
    with WarningsTo(warnings.append):
        args = parse(_command(), "do", typed)
    assert (args.text("from"), args.boolean("register"), args.number("port")) == ("other", False, 1)
    assert warnings == [
        f"lictor do: flag -{name} is given more than once; the last value is used" for name in ("source", "register")
    ]


@pytest.mark.parametrize("value", ["-Xmx512m", "-cas", "-base64", "-flags=3", "-token=x", "--debug", "-h", "-wait"])
def test_the_argument_after_the_key_is_the_value(value: str) -> None:
    args = parse(load("kv")["kv put"], "kv put", ["-flags=1", "key", value])
    assert (args.positional, args.number("flags")) == (["key", value], 1)


@pytest.mark.parametrize(
    ("typed", "words", "flag"),
    [
        ("key -flags=3 value", "key value", "flags"),
        ("key -flags 3", "key", "flags"),
        ("key value -cas", "key value", "cas"),
        ("key -Xmx1g -flags 3", "key -Xmx1g", "flags"),
        ("key -acquire -session s", "key", "acquire"),
        ("-session s key -acquire", "key", "acquire"),
        ("-release key -session=s", "key", "session"),
        ("-cas key -modify-index=7", "key", "modify-index"),
        ("-cas key -- -flags=3", "key -flags=3", "cas"),
    ],
)
def test_flags_may_follow_the_key(typed: str, words: str, flag: str) -> None:
    args = parse(load("kv")["kv put"], "kv put", typed.split())
    assert args.positional == words.split()
    assert args.given(flag)


def test_repeated_and_aliased_flags() -> None:
    args = parse(_command(), "do", ["-tag", "a", "-tag=b", "-source", "web"])
    assert args.texts("tag") == ["a", "b"]
    assert args.text("from") == "web"


def test_what_follows_two_dashes_is_left_alone() -> None:
    args = parse(_command(rest=True), "do", ["-name", "x", "--", "cmd", "-name", "y", "--", "-h"])
    assert args.text("name") == "x"
    assert args.rest == ["cmd", "-name", "y", "--", "-h"]


@pytest.mark.parametrize(
    ("typed", "text"),
    [
        (["-nmae", "x"], "unknown flag -nmae. Did you mean '-name'?"),
        (["-nam", "x"], "unknown flag -nam"),
        (["-name"], "flag -name needs a value (NAME)"),
        (["-name", "-port", "80"], "-port is a flag. To use it as the value, write -name=-port"),
        (["-port", "http"], "flag -port must be a port number from 0 to 65535, not 'http'"),
        (["-port", "65536"], "not '65536'"),
        (["-register=maybe"], "must be true or false"),
        (["stray"], "unexpected argument 'stray'"),
        (["--", "-x"], "unexpected argument '-x'"),
    ],
)
def test_errors_are_one_clear_sentence(typed: list[str], text: str) -> None:
    with pytest.raises(UsageError) as error:
        parse(_command(), "do", typed)
    assert text in str(error.value)
    assert "\n" not in str(error.value)


def test_help_wins_over_errors_before_it() -> None:
    for flag in ("-h", "-help", "--help"):
        with pytest.raises(HelpRequested):
            parse(_command(), "do", ["-name", "x", flag])


def test_missing_required_flags_are_named_together() -> None:
    command = Command("x", lambda args: 0, (Flag("a", "", required=True), Flag("b", "", required=True)))
    with pytest.raises(UsageError, match="missing -a and -b"):
        parse(command, "x", [])


@pytest.mark.parametrize(("text", "seconds"), [("10s", 10), ("250ms", 0.25), ("1.5m", 90), ("2h", 7200), ("3", 3),
                                               ("1m30s", 90)])  # fmt: skip
def test_durations(text: str, seconds: float) -> None:
    assert duration(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["", "s", "-1s", "1x", "ten", "1s "])
def test_bad_durations(text: str) -> None:
    with pytest.raises(ValueError):
        duration(text)


@pytest.mark.parametrize("text", ["-1", "1.0", "", "٣", "1e3"])
def test_bad_numbers(text: str) -> None:
    with pytest.raises(ValueError):
        whole_number(text)


@pytest.mark.parametrize(("text", "share"), [("0", 0), ("1", 1), ("1.0", 1), ("0.01", 0.01), (".5", 0.5), ("1.", 1)])
def test_ratios(text: str, share: float) -> None:
    assert ratio(text) == pytest.approx(share)


@pytest.mark.parametrize("text", ["", "-1", "1.1", "2", "1e-3", "nan", "inf", "1%", "٠", ".", "0" * 5000])
def test_bad_ratios(text: str) -> None:
    with pytest.raises(ValueError, match="from 0 to 1"):
        ratio(text)


def _leaves() -> list[tuple[str, Command]]:
    return [leaf for word in TOP_LEVEL_COMMANDS if word != "chaos" for leaf in load(word).items()]


def test_every_command_has_help_and_distinct_flags(capsys: pytest.CaptureFixture[str]) -> None:
    for name, command in _leaves():
        assert main([*name.split(), "-help"]) == 0, name
        assert f"Usage: lictor {name}" in capsys.readouterr().out
        spellings = [s for flag in command.flags for s in (flag.name, *flag.aliases)]
        assert len(spellings) == len(set(spellings)), name
        assert usage(command, name)


def test_words_resolve_to_commands() -> None:
    commands = load("operator")
    assert find(commands, "operator", ["raft", "list-peers", "-json"]) == ("operator raft list-peers", ["-json"])
    assert commands["operator raft list-peers"].summary == "List the servers"


@pytest.mark.parametrize(
    ("synopsis", "least", "most"),
    [
        ("", 0, 0),
        ("NODE", 1, 1),
        ("KEY [DATA]", 1, 2),
        ("[SOURCE] DESTINATION", 1, 2),
        ("[SOURCE DESTINATION] | ID", 0, 2),
        ("[SOURCE DESTINATION] | FILE…", 0, None),
        ("FILE|DIR…", 1, None),
        ("DATA | @FILE | -", 1, 1),
        ("[SECRET | @FILE | -]", 0, 1),
        ("default|dns TOKEN", 2, 2),
    ],
)
def test_a_synopsis_determines_the_number_of_arguments(synopsis: str, least: int, most: int | None) -> None:
    assert argument_count_range(synopsis) == (least, most)


@pytest.mark.parametrize(
    ("typed", "text"),
    [
        (["servces", "list"], "unknown command 'servces'. Did you mean 'services'?"),
        (["services", "lst"], "unknown command 'lst'. Did you mean 'list'?"),
        (["operator", "raft", "list-peer"], "Did you mean 'raft list-peers'?"),
        (["services", "register", "-nam", "x"], "Did you mean '-name'?"),
    ],
)
def test_unknown_words_end_with_usage_status(typed: list[str], text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(typed) == 2
    assert text in capsys.readouterr().err


@pytest.mark.parametrize(
    ("typed", "code"),
    [
        (["operator"], 2),
        (["operator", "raft"], 2),
        (["operator", "raft", "-help"], 0),
        (["operator", "-help"], 0),
        (["operator", "help"], 0),
    ],
)
def test_unrequested_help_is_a_usage_error(typed: list[str], code: int) -> None:
    assert main(typed) == code


def test_aliases_resolve() -> None:
    assert set(ALIASES.values()) <= set(TOP_LEVEL_COMMANDS)
    assert main(["intention", "-help"]) == 0


def test_version_imports_no_heavy_module() -> None:
    program = (
        "import sys; from cli.main import main; main(['version']);"
        "heavy = {'asyncio', 'aiohttp', 'msgspec', 'rich', 'psutil', 'cryptography', 'ssl', 'http.client'};"
        "print(sorted(heavy & set(sys.modules)))"
    )
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert output.splitlines()[-1] == "[]"


def test_args_defaults() -> None:
    args = Args({}, [], [])
    assert (args.text("x", "d"), args.number("x", 3), args.seconds("x", 1.5), args.boolean("x"), args.texts("x")) == (
        "d", 3, 1.5, False, [],
    )  # fmt: skip
