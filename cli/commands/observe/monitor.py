"""``lictor monitor`` and ``lictor logs``: stream or show the log of an agent, a sidecar or a gateway."""

import codecs
from collections.abc import Iterable, Iterator

from cli.api.client import API_FLAGS, Api
from cli.api.local_nodes import cluster_dir_flag, cluster_directory, node_address, resolve_address
from cli.api.own_agent import needs_own_agent
from cli.errors import CliError, UsageError
from cli.terminal.first_process import stop_on_sigterm
from cli.terminal.flags import Args, Commands
from cli.terminal.log_flags import JSON_LINES, level_flag, log_flags
from cli.terminal.output import echo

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


@commands.add("monitor", level_flag("info"), JSON_LINES, *API_FLAGS, example="-log-level debug")
def monitor(args: Args) -> int:
    """Stream the agent's log until Ctrl-C."""
    stop_on_sigterm()
    format_params = {"logjson": "true"} if args.boolean("json") else {}
    for line in log_lines(Api.of(args), args.text("log-level", "info"), **format_params):
        echo(line)
    raise CliError("the agent closed the log stream: it stopped or restarted")


@commands.add(
    "logs",
    *log_flags("how many lines, up to 1000 (default 100)", "info"),
    cluster_dir_flag,
    *API_FLAGS,
    arguments="[SERVICE]",
    example="-follow -log-level warn edge",
)
def logs(args: Args) -> None:
    """Show the last lines of the log of the agent, or of a sidecar or gateway.

    SERVICE names a service, instance or gateway on the host of the agent you connect to. The agent keeps the last 300
    lines of each proxy, even after it has exited, until the agent restarts. With -dir, the agent is one of that local
    cluster, and a node's name selects that node's own log.
    """
    show_agent_log(on_local_node(args) if args.given("dir") else args)


def on_local_node(args: Args) -> Args:
    """Give ``-http-addr`` the address of the local cluster's node that the flag or the argument names, or of any."""
    directory = cluster_directory(args)
    name = args.text("http-addr")
    if args.positional and (address := node_address(args.positional[0], directory)):
        if name and resolve_address(name, directory) != address:
            raise UsageError(f"{args.positional[0]} and -http-addr {name} are different nodes. Name only one")
        return args.with_values({"http-addr": address}).with_positional()
    return args.with_values({"http-addr": resolve_address(name, directory)})


@needs_own_agent(lambda args: args.positional, takes_services=True)
def show_agent_log(args: Args) -> None:
    """Print the log that an agent keeps of itself, or of the proxy that the argument names."""
    proxy = {"proxy": args.positional[0]} if args.positional else {}
    show_log(Api.of(args), args, level=args.text("log-level", "info"), lines=100, **proxy)


def show_log(api: Api, args: Args, *, level: str, lines: int, **params: str) -> None:
    """Print a log as the flags of `log_flags` specify. ``lines`` is the default for that flag."""
    stop_on_sigterm()
    if not args.boolean("follow"):
        params["follow"] = "false"
    if args.boolean("json"):
        params["logjson"] = "true"
    for line in log_lines(api, level, recent=str(args.number("lines", lines)), **params):
        echo(line)
    if args.boolean("follow"):
        raise CliError("the agent closed the log stream: it stopped or restarted")
