"""``lictor monitor`` and ``lictor logs``: stream or show the log of an agent, a sidecar or a gateway."""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator

from cli.api.client import API_FLAGS, Api
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.output import echo

LEVELS = ("trace", "debug", "info", "warn", "err")

_LEVEL = Flag("log-level", f"minimum log level: {', '.join(LEVELS)} (default info)", "LEVEL")

commands = Commands()


def log_lines(api: Api, level: str, **extra_params: str) -> Iterator[str]:
    """Stream the agent's log lines at or above a level. ``extra_params`` holds extra query parameters."""
    params = {"loglevel": level.lower(), **extra_params}
    return split_lines(api.agent.monitor(params))


def split_lines(chunks: Iterable[bytes]) -> Iterator[str]:
    """Yield the lines of a byte stream; a character may be split between chunks."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    partial_line = ""
    for chunk in chunks:
        *lines, partial_line = (partial_line + decoder.decode(chunk)).split("\n")
        yield from lines
    if partial_line:
        yield partial_line


@commands.add(
    "monitor", _LEVEL, Flag("log-json", "print JSON lines", switch=True), *API_FLAGS, example="-log-level debug"
)
def monitor(args: Args) -> int:
    """Stream the agent's log until Ctrl-C."""
    format_params = {"logjson": "true"} if args.boolean("log-json") else {}
    for line in log_lines(Api.of(args), args.text("log-level", "info"), **format_params):
        echo(line)
    raise CliError("the agent closed the log stream: it stopped or restarted")


@commands.add(
    "logs",
    Flag("follow", "keep streaming new lines until Ctrl-C", switch=True),
    Flag("lines", "how many lines, up to 1000 (default 100)", "N", parse=whole_number),
    _LEVEL,
    *API_FLAGS,
    arguments="[SERVICE]",
    example="-follow -log-level warn edge",
)
def logs(args: Args) -> None:
    """Show the last lines of the log of the agent, or of a sidecar or gateway.

    SERVICE names a service, instance or gateway on the host of the agent you connect to. The agent keeps the last 300
    lines of each proxy, even after it has exited, until the agent restarts.
    """
    follow = args.boolean("follow")
    follow_params = {} if args.boolean("follow") else {"follow": "false"}
    proxy = {"proxy": args.positional[0]} if args.positional else {}
    lines = str(args.number("lines", 100))
    for line in log_lines(Api.of(args), args.text("log-level", "info"), recent=lines, **follow_params, **proxy):
        echo(line)
    if follow:
        raise CliError("the agent closed the log stream: it stopped or restarted")
