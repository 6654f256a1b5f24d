"""``lictor agent``: one node, server or client, in the foreground."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import socket
from pathlib import Path

from cli.commands.agent_consul import SUFFIXES, run_consul
from cli.commands.agent_flags import CONSUL_FLAGS
from cli.commands.files import read_text
from cli.errors import CliError, UsageError
from cli.flags import Args, Commands, Flag, whole
from cli.output import note
from proxy.logs.serving_output import serving_output

DEFAULT_DIR = "lictor-data"
_CLUSTER_KEY = re.compile(r"^\s*\[?\s*(cluster|nodes)\b", re.MULTILINE)
"""What every ``cluster.toml`` has, and neither JSON nor HCL."""

FLAGS = (
    Flag("config", "cluster.toml, or Consul's configuration: files and directories; may be repeated", "FILE|DIR",
         many=True, aliases=("config-file", "config-dir")),
    Flag("config-format", "take Consul's files whatever their names end in: hcl or json", "FORMAT"),
    Flag("hcl", "a piece of Consul's configuration, which counts before all others; may be repeated", "TEXT",
         many=True),
    Flag("dev", "run one server that keeps nothing after its end, for development and tests", switch=True),
    Flag("token-file", "file with a join token; needed at the first start of a host that joins by it", "FILE"),
    Flag("rpc-port", "the port of RPC of a server that joins by a token", "PORT", parse=whole),
    *CONSUL_FLAGS,
)  # fmt: skip

commands = Commands()


@commands.add("agent", *FLAGS, example="-config cluster.toml -node server-1")
@serving_output()
def run(args: Args) -> int:
    """Run one node: of a cluster.toml, by Consul's flags and files, or alone for development (-dev).

    A cluster.toml says everything but the node's name. Else the flags and files are those of Consul's agent:
    each key of a file is acted on, named in the log with the reason why it is not needed, or refused.
    """
    cluster_files = [] if args.given("config-format") else [one for one in args.many("config") if _is_cluster(one)]
    if not cluster_files and not _joins_by_token(args):
        return run_consul(args)
    from node.kept_state import load_config_of
    from node.main import run_agent

    if cluster_files:
        _require_only(args, ("config", "node"), f"{cluster_files[0]} says everything")
        if len(args.many("config")) > 1:
            raise UsageError("lictor agent: one cluster.toml says everything: give no other file")
        if not args.given("node"):
            raise UsageError("lictor agent: -node is missing: which node of the file is this?")
    else:
        why = "the cluster says the rest, and after the join cluster.toml in the data directory"
        _require_only(args, ("join", "token-file", "node", "data-dir", *_PORTS), why)
    node = args.text("node") or socket.gethostname().partition(".")[0]
    config = load_config_of(cluster_files[0] if cluster_files else _join(args, node), node)
    return run_agent(config, config.node(node))


def _is_cluster(path: str) -> bool:
    """Whether a configuration is a ``cluster.toml``; Consul's end in .json or .hcl, or are directories.

    A file with another ending is told by its content. Raises UsageError for one that is not there.
    """
    if os.path.isdir(path) or Path(path).suffix in SUFFIXES:
        return False
    if Path(path).suffix == ".toml":
        return True
    if not os.path.exists(path):
        raise UsageError(f"can't read {path}: {os.strerror(errno.ENOENT)}")
    return not os.path.isfile(path) or _CLUSTER_KEY.search(read_text(path)) is not None  # a pipe is read once only


def _joins_by_token(args: Args) -> bool:
    """Whether this host comes in by a join token, now or at an earlier start."""
    from node.consul_config.agent import HEADER

    if args.given("token-file"):
        return True
    file = Path(args.text("data-dir", DEFAULT_DIR)) / "cluster.toml"
    return args.given("join") and file.is_file() and not file.read_text().startswith(HEADER)


def _require_only(args: Args, names: tuple[str, ...], why: str) -> None:
    if typed := [flag.name for flag in FLAGS if args.given(flag.name) and flag.name not in names]:
        raise UsageError(f"lictor agent: -{typed[0]} has no meaning here: {why}")


def _join(args: Args, node: str) -> Path:
    """Return the configuration that joining has written, now or at an earlier start."""
    from node.rpc.join import join_cluster
    from node.tls.join_tokens import parse_token

    directory = Path(args.text("data-dir", DEFAULT_DIR))
    if (file := directory / "cluster.toml").exists():
        if typed := [name for name in _PORTS if args.given(name)]:
            raise UsageError(f"lictor agent: this host has joined already; change its {typed[0]} in {file}")
        return file
    servers = args.many("join")
    host, colon, port = servers[0].rpartition(":") if len(servers) == 1 else ("", "", "")
    if not colon or not port.isdigit():
        raise UsageError("lictor agent: with -token-file, -join is one server's HOST:PORT, such as 10.0.0.1:8300")
    try:
        token = parse_token(read_text(args.text("token-file")))
        ports = {name.replace("-", "_"): args.number(name) for name in _PORTS if args.given(name)}
        made = asyncio.run(join_cluster((host.strip("[]"), int(port)), token, node, directory, ports, note))
    except OSError as error:
        raise CliError(f"cannot join: {error}") from None
    note(f"Joined as {node}, a {token.role}. Its settings are in {made}")
    return made


_PORTS = ("rpc-port", "http-port", "dns-port")
