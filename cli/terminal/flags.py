"""Go-style command-line flags: ``-name X``, ``-name=X`` or ``--name X``, anywhere among the arguments.

argparse cannot parse these: it matches prefixes of single-dash long options and reads ``-http`` as ``-h ttp``. A
*command* can be run (``services register``); a *top-level command* may only group subcommands (``services``).
"""

import re
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from cli.errors import UsageError
from cli.terminal.unsupported import flag_reason
from node.config.input.scalars import go_bool as go_bool
from node.config.input.scalars import whole_number as whole_number
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.suggestions import most_similar

_FLAG = re.compile(r"--?[A-Za-z_]")
"""The start of a flag. Other arguments that begin with a dash (a number, a list item, a certificate) are positional.
"""
_DURATION = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h)?")
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, None: 1.0}


def duration(text: str) -> float:
    """Parse ``250ms``, ``10s``, ``1.5m``, ``2h`` or plain seconds. Returns seconds; raises :class:`ValueError`."""
    total = 0.0
    position = 0
    for part in _DURATION.finditer(text):
        if part.start() != position:
            break
        total = total + float(part[1]) * _SECONDS[part[2]]
        position = part.end()
    if not text or position != len(text):
        raise ValueError("a duration such as 500ms, 10s or 2m")
    return total


def port(text: str) -> int:
    """Parse a TCP port, 0 meaning none. Raises :class:`ValueError`."""
    if not text.isascii() or not text.isdigit() or int(text) > 65535:
        raise ValueError("a port number from 0 to 65535")
    return int(text)


def ratio(text: str) -> float:
    """Parse a number from 0 to 1. Raises :class:`ValueError`."""
    if not re.fullmatch(r"[0-9]{1,20}(\.[0-9]{0,20})?|\.[0-9]{1,20}", text, re.ASCII) or float(text) > 1:
        raise ValueError("a number from 0 to 1, such as 0.01")
    return float(text)


class Flag(NamedTuple):
    """One flag. A ``switch`` is a boolean flag (``-x``, ``-x=false``). With ``many``, the flag may be repeated."""

    name: str
    help: str
    value: str = "VALUE"
    """The value's placeholder in the help."""
    parse: Callable[[str], Any] = str
    switch: bool = False
    many: bool = False
    aliases: tuple[str, ...] = ()
    required: bool = False
    group: str = ""
    """Flags of one group are shown together, below the command's own."""
    variable: str = ""
    """The suffix of its environment variables, ``LICTOR_…`` and ``CONSUL_…``."""
    required_by: tuple[str, ...] = ()
    """The flags that require this flag. After any of them, this flag is always parsed as a flag, never as data."""


class Args:
    """The parsed arguments of one command."""

    def __init__(self, values: Mapping[str, Any], positional: Sequence[str], rest: Sequence[str]) -> None:
        self._values = values
        self.positional = list(positional)
        """The positional arguments."""
        self.rest = list(rest)
        """The program to run and its arguments."""

    def with_positional(self, *positional: str) -> Args:
        """Return the same flags with different positional arguments."""
        return Args(self._values, positional, self.rest)

    def with_defaults(self, values: Mapping[str, Any]) -> Args:
        """Return the same arguments, with these values for flags that were not given."""
        return Args({**values, **self._values}, self.positional, self.rest)

    def with_values(self, values: Mapping[str, Any]) -> Args:
        """Return the same arguments, with these values instead of the given ones."""
        return Args({**self._values, **values}, self.positional, self.rest)

    def without(self, *names: str) -> Args:
        """Return the same arguments, as if these flags had not been given."""
        return Args(
            {name: value for name, value in self._values.items() if name not in names}, self.positional, self.rest
        )

    def names(self) -> list[str]:
        """Return the flags that were given."""
        return list(self._values)

    def given(self, name: str) -> bool:
        """Return whether the flag was given."""
        return name in self._values

    def reject(self, flags: Iterable[Flag], reason: str) -> None:
        """Raise :class:`UsageError` if any of these flags was given; ``reason`` explains why they do not apply."""
        if given_flags := [f"-{flag.name}" for flag in flags if flag.name in self._values]:
            raise UsageError(f"{', '.join(given_flags)}: {reason}")

    def value(self, name: str) -> Any:
        """Return the parsed value of a flag that was given."""
        return self._values[name]

    def text(self, name: str, default: str = "") -> str:
        """Return a flag's text."""
        return str(self._values.get(name, default))

    def number(self, name: str, default: int = 0) -> int:
        """Return a flag's integer value."""
        return int(self._values.get(name, default))

    def seconds(self, name: str, default: float) -> float:
        """Return a flag's duration in seconds."""
        return float(self._values.get(name, default))

    def ratio(self, name: str) -> float:
        """Return a flag's number from 0 to 1."""
        return float(self._values.get(name, 0.0))

    def boolean(self, name: str) -> bool:
        """Return the value of a boolean flag."""
        return bool(self._values.get(name, False))

    def texts(self, name: str) -> list[str]:
        """Return every value of a flag that may be repeated."""
        return [str(value) for value in self._values.get(name, ())]

    def pairs(self, name: str) -> dict[str, str]:
        """Return the ``KEY=VALUE`` pairs of a flag that may be repeated. Raises :class:`UsageError`."""
        return split_pairs(name, self.texts(name), "=")


def split_pairs(name: str, texts: Iterable[str], separator: str) -> dict[str, str]:
    """Split a flag's values into key and value at ``separator``. The last value of a key wins. Raises UsageError."""
    result: dict[str, str] = {}
    for text in texts:
        key, has_separator, value = text.partition(separator)
        if not has_separator or not key.strip():
            raise UsageError(f"flag -{name} must be KEY{separator}VALUE, not {text!r}")
        if result.get(key.strip(), value) != value:
            warn(f"flag -{name} sets {key.strip()!r} more than once; the last value is used")
        result[key.strip()] = value
    return result


class Command(NamedTuple):
    """A leaf of the command tree."""

    summary: str
    run: Callable[[Args], int | None]
    """Returns the exit code; None means 0."""
    flags: tuple[Flag, ...] = ()
    arguments: str = ""
    """How the usage line shows the positional arguments, such as ``SOURCE [DESTINATION]``."""
    rest: bool = False
    """Whether a program to run may follow, after ``--``."""
    program_after: int | None = None
    """How many positional arguments precede a program that is given without ``--``. None if ``--`` is required."""
    details: str = ""
    """Help text below the summary."""
    example: str = ""
    """Example arguments for the help."""
    data_after: int | None = None
    """The index of the positional argument that is arbitrary data and may begin with a dash, if there is one."""


class Commands(dict[str, Command]):
    """A module's commands by full name. The :meth:`add` decorator registers them."""

    def add[Run: Callable[[Args], int | None]](
        self,
        name: str,
        *flags: Flag,
        arguments: str = "",
        rest: bool = False,
        program_after: int | None = None,
        details: str = "",
        example: str = "",
        data_after: int | None = None,
    ) -> Callable[[Run], Run]:
        """Register a function as ``lictor NAME``.

        The function's docstring is the help text: a summary, a blank line, then the details. ``details`` is appended
        to it. See `Command` for the other arguments.
        """

        def register(run: Run) -> Run:
            summary, _, doc_details = (run.__doc__ or "").strip().partition("\n\n")
            all_details = "\n".join(filter(None, (textwrap.dedent(doc_details), details)))
            summary_line = " ".join(summary.split()).removesuffix(".")
            self[name] = Command(
                summary_line, run, flags, arguments, rest, program_after, all_details, example, data_after
            )
            return run

        return register


def argument_count_range(synopsis: str) -> tuple[int, int | None]:
    """Return the minimum and maximum number of arguments for a synopsis such as ``SOURCE [DESTINATION]``.

    ``NODE…`` means any number, and ``A | B`` means either one.
    """
    joined = re.sub(r"\s*\|\s*", "|", synopsis)
    required = re.sub(r"\[[^]]*\](\|\S+)?", "", joined)
    return len(required.split()), None if "…" in joined else len(joined.split())


HELP = ("-h", "-help", "--help", "--h")
HELP_WORDS = (*HELP, "help")
"""Arguments that request help when given instead of a command."""


class HelpRequested(Exception):
    """The arguments include ``-h``, ``-help`` or ``--help``."""


def suggest(word: str, known: Sequence[str]) -> str:
    """Return `` Did you mean …?`` for a word close to a known one; otherwise an empty string."""
    closest = most_similar(word, known)
    return f" Did you mean {closest!r}?" if closest else ""


def parse(command: Command, name: str, argv: Sequence[str]) -> Args:
    """Parse ``argv`` for ``command``. Raises :class:`UsageError` or :class:`HelpRequested`."""
    known = {spelling: flag for flag in command.flags for spelling in (flag.name, *flag.aliases)}
    values: dict[str, Any] = {}
    positional: list[str] = []
    rest: list[str] = []
    where = f"lictor {name}"
    remaining = list(argv)
    while remaining:
        argument = remaining.pop(0)
        if argument == "--":
            if command.rest:
                rest = remaining
            else:
                positional += remaining
            break
        if len(positional) == command.data_after and _is_data(argument, remaining, known, values):
            if _is_flag(argument, known) or argument in HELP:
                warn(f"{where}: the last argument looks like a flag, but is used as the value. Put flags first")
            positional.append(argument)
            continue
        if argument in HELP:
            raise HelpRequested
        if not _FLAG.match(argument):
            if len(positional) == command.program_after:
                rest = [argument, *remaining]  # later flags belong to the program
                break
            positional.append(argument)
            continue
        given_name, has_value, text = argument.removeprefix("-").removeprefix("-").partition("=")
        flag = known.get(given_name) or (_FORMAT if given_name == "format" and "json" in known else None)
        if flag is None:
            advice = f" If {argument} is not a flag, put -- before it." if command.arguments else ""
            raise UsageError(f"{where}: {_unknown(name, given_name, known, advice)}")
        if not has_value:
            if not flag.switch and not remaining:
                raise UsageError(f"{where}: flag -{given_name} needs a value ({flag.value})")
            if not flag.switch and _is_flag(remaining[0], known):
                raise UsageError(
                    f"{where}: flag -{given_name} needs a value ({flag.value}), and {remaining[0]} is a flag. To use "
                    f"it as the value, write -{given_name}={remaining[0]}"
                )
            text = "true" if flag.switch else remaining.pop(0)
        try:
            if flag.switch:
                value = go_bool(text)
            else:
                value = flag.parse(text if flag.parse is str else text.strip())
        except ValueError as error:
            raise UsageError(f"{where}: flag -{given_name} must be {error}, not {text!r}") from None
        if flag.many:
            values.setdefault(flag.name, []).append(value)
        else:
            if values.get(flag.name, value) != value:
                warn(f"{where}: flag -{given_name} is given more than once; the last value is used")
            values[flag.name] = value
    _check(command, where, values, positional)
    return Args(values, positional, rest)


def _is_json(text: str) -> bool:
    if text not in ("json", "pretty"):
        raise ValueError("json or pretty")
    return text == "json"


_FORMAT = Flag("json", "", "json|pretty", parse=_is_json)
"""``-format``, which several Consul commands use instead of ``-json``."""


def _unknown(name: str, given_name: str, known: Iterable[str], advice: str) -> str:
    """Return the error message for an unknown flag."""
    if (reason := flag_reason(name, given_name)) is not None:
        return f"-{given_name} is not supported: {reason}"
    hint = suggest(f"-{given_name}", [f"-{spelling}" for spelling in known])
    return f"unknown flag -{given_name}.{hint or advice} See: lictor {name} -help"


def _flag_name(argument: str) -> str:
    return argument.removeprefix("-").removeprefix("-").partition("=")[0]


def _is_flag(argument: str, known: Mapping[str, Flag]) -> bool:
    return argument.startswith("-") and _flag_name(argument) in known


def _is_data(argument: str, following: Sequence[str], known: Mapping[str, Flag], values: Mapping[str, Any]) -> bool:
    """Whether an argument in the command's data position is data rather than a flag, even with a leading dash.

    As in Consul, the last argument is data unless an earlier flag requires it. Any other argument is data if it is
    not a flag and a flag follows it.
    """
    if argument == "--":
        return False
    if _is_flag(argument, known):
        return not following and values.keys().isdisjoint(known[_flag_name(argument)].required_by)
    return not following or (argument not in HELP and _is_flag(following[0], known))


def _check(command: Command, where: str, values: Mapping[str, Any], positional: list[str]) -> None:
    missing = [f"-{flag.name}" for flag in command.flags if flag.required and flag.name not in values]
    if missing:
        raise UsageError(f"{where}: missing {' and '.join(missing)}. See: {where} -help")
    minimum, maximum = argument_count_range(command.arguments)
    if len(positional) < minimum:
        raise UsageError(f"{where}: expects {command.arguments}. See: {where} -help")
    if maximum is not None and len(positional) > maximum:
        raise UsageError(f"{where}: unexpected argument {positional[maximum]!r}. See: {where} -help")


def synopsis(command: Command, name: str) -> str:
    """Return a command's synopsis, such as ``lictor kv get [flags] [KEY]``."""
    parts = [f"lictor {name}", "[flags]" if command.flags else "", command.arguments]
    if command.rest:
        parts.append("[-- CMD ARGS]" if command.program_after is None else "CMD ARGS")
    return " ".join(filter(None, parts))


def usage(command: Command, name: str) -> str:
    """Return the help text of a command."""
    lines = [f"Usage: {synopsis(command, name)}", "", f"  {command.summary}"]
    if command.details:
        lines += ["", *(f"  {text}".rstrip() for text in command.details.strip("\n").split("\n"))]
    if command.example:
        lines += ["", "Example:", f"  lictor {name} {command.example}"]
    command_flags = [flag for flag in command.flags if not flag.group]
    shared = [flag for flag in command.flags if flag.group]
    if command_flags:
        lines += ["", "Flags:", *_flag_lines(command_flags)]
    if shared:
        lines += ["", f"Flags for connecting to the {shared[0].group}:", *_flag_lines(shared)]
        lines += ["", "Each flag's environment variable is in brackets. CONSUL_… works as well as LICTOR_…."]
    return "\n".join(lines)


def _with_aliases(flag: Flag) -> list[Flag]:
    return [flag, *(Flag(alias, f"same as -{flag.name}", flag.value, switch=flag.switch) for alias in flag.aliases)]


def _flag_lines(declared: Sequence[Flag]) -> list[str]:
    flags = [spelling for flag in declared for spelling in _with_aliases(flag)]
    labels = [f"  -{flag.name}" + ("" if flag.switch else f" {flag.value}") for flag in flags]
    width = min(max(len(text) for text in labels), 34)
    return [f"{text:<{width}}  {_flag_help(flag)}" for text, flag in zip(labels, flags, strict=True)]


def _flag_help(flag: Flag) -> str:
    """Return a flag's help with its environment variable and whether it must be given."""
    variable = f" [LICTOR_{flag.variable}]" if flag.variable else ""
    return flag.help + variable + (" (required)" if flag.required else "")


def subcommands_usage(word: str, summary: str, commands: Mapping[str, Command]) -> str:
    """Return the help text of a top-level command: its subcommands and what they do."""
    lines = [f"Usage: lictor {word} COMMAND [flags]", "", f"  {summary}", "", "Commands:"]
    lines += command_lines(word, commands)
    lines += ["", f"lictor {word} COMMAND -help shows a command's flags."]
    return "\n".join(lines)


def command_lines(word: str, commands: Mapping[str, Command]) -> list[str]:
    """Return a help line for each subcommand of a top-level command."""
    subcommands = {name.removeprefix(f"{word} "): command for name, command in commands.items() if name != word}
    width = max(map(len, subcommands), default=0)
    return [f"  {name:<{width}}  {command.summary}" for name, command in subcommands.items()]
