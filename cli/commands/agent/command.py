"""``lictor agent``: one node, server or client, in the foreground."""

import errno
import os
from pathlib import Path

from cli.commands.agent.output import json_log
from cli.errors import PermanentError, UsageError
from cli.terminal.agent_flags import CONSUL_FLAGS, SET_FLAG, SUFFIXES
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.input.files import is_cluster_toml, read_text
from node.host.paths import exists
from proxy.logs.serving_output import serving_output
lazy from cli.commands.agent import cluster_file
lazy from cli.commands.agent.consul import run_consul
lazy from node.config.sources import assignments
lazy from node.errors import BadRequest, ClonedHost

FLAGS = (
    Flag("config", "cluster.toml, or Consul configuration files and directories; may be repeated", "FILE|DIR",
         many=True, aliases=("config-file", "config-dir")),
    Flag("config-format", "load Consul configuration files regardless of their extension: hcl or json", "FORMAT"),
    Flag("hcl", "inline Consul configuration, which overrides files and flags; may be repeated", "TEXT",
         many=True),
    SET_FLAG,
    Flag("placement", "set by lictor cluster up: its record of the ports and directory for cluster.toml", "FILE"),
    Flag("dev", "run a single server that persists nothing, for development and tests", switch=True),
    Flag("token-file", "file with a join token; needed only the first time the host joins", "FILE"),
    Flag("join-only", "load Consul's files, join the cluster and exit, without opening a port", switch=True),
    Flag("rpc-port", "RPC port of a server that joins with a token", "PORT", parse=whole_number),
    *CONSUL_FLAGS,
)  # fmt: skip

commands = Commands()


@commands.add("agent", *FLAGS, example="-config cluster.toml -node server-1")
@serving_output()
def run(args: Args) -> int:
    """Run an agent from a cluster.toml, from Consul flags and files, or in development mode (-dev).

    Consul's flags and files describe an agent on their own, or add to a cluster.toml or a join token. Each of their
    keys is applied, logged with the reason why it is not needed, or rejected. -set overrides them all.
    """
    try:
        with json_log(enabled=args.boolean("log-json")):
            return _run(args)
    except ClonedHost as error:
        raise PermanentError(str(error)) from None


def _run(args: Args) -> int:
    try:
        overrides = assignments(args.texts("set"))
    except BadRequest as error:
        raise UsageError(f"lictor agent: {error}") from None
    files = [] if args.given("config-format") else [item for item in args.texts("config") if _is_cluster(item)]
    if len(files) > 1:
        raise UsageError("lictor agent: a node has only one cluster.toml")
    if args.boolean("join-only") and (files or cluster_file.joins_with_token(args)):
        raise UsageError("lictor agent: -join-only is for an agent that only Consul's flags and files describe")
    if files:
        return cluster_file.run_from_file(args, files[0], overrides)
    if args.given("placement"):
        raise UsageError("lictor agent: -placement needs -config with a cluster.toml")
    if cluster_file.joins_with_token(args):
        return cluster_file.run_with_token(args, overrides)
    return run_consul(args, overrides)


def _is_cluster(path: str) -> bool:
    """Whether a path is a ``cluster.toml``. Consul configuration is a .json or .hcl file, or a directory.

    A file with another extension is identified by its content. Raises UsageError if it does not exist.
    """
    if os.path.isdir(path) or Path(path).suffix in SUFFIXES:
        return False
    if Path(path).suffix.lower() == ".toml":
        return True
    if not exists(path):
        raise UsageError(f"cannot read {path}: {os.strerror(errno.ENOENT)}")
    return is_cluster_toml(read_text(path))
