"""Reads the Consul flags and files of an agent that runs on this host. No release shows them through its API."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cli.errors import UserFacingError
from cli.terminal.flags import Args, parse
from node.host.directory import UNIT_RECORDS, StateDirectory
from node.host.process_state.records import read_runs
from node.host.process_state.status import AGENT
from raftstate.model.values.input_warnings import WarningsTo, lenient

if TYPE_CHECKING:
    from node.api.client.results import AgentSelf


def local_configuration(agent: AgentSelf, included: Sequence[str]) -> dict[str, Any] | None:
    """Return an agent's merged configuration; None if it runs elsewhere, or this user cannot read its files.

    ``included``: the paths that its ``cluster.toml`` adds.
    """
    import psutil

    from cli.commands.agent.consul import configuration

    try:
        if not (pid := _pid_of(agent)):
            return None
        process = psutil.Process(pid)
        words = process.cmdline()
        with chdir(process.cwd()), WarningsTo(lambda text: None), lenient():
            return configuration(_consul_arguments(words[words.index("agent") + 1 :], included))
    except OSError, ValueError, psutil.Error, UserFacingError:
        return None


def _pid_of(agent: AgentSelf) -> int:
    """Return 0 unless this host has that agent: others may use the same path for their data. Raises OSError."""
    state = StateDirectory(Path(agent["DebugConfig"].get("DataDir", "")))
    if state.node_id.read_text(errors="replace").strip() != agent["Config"]["NodeID"]:
        return 0
    runs = (run for records in (state.process_records, UNIT_RECORDS) for run in read_runs(records / AGENT))
    return next((run.pid for run in runs if run.is_alive), 0)


def _consul_arguments(words: Sequence[str], included: Sequence[str]) -> Args:
    """Return an agent's arguments without its ``cluster.toml``. Raises ValueError for a pipe, which is used up."""
    from cli.commands.agent.command import commands

    args = parse(commands["agent"], "agent", list(words))
    paths = [path for path in (*included, *args.texts("config")) if not path.lower().endswith(".toml")]
    if any(path == "-" or path.startswith(("/dev/", "/proc/")) or Path(path).is_fifo() for path in paths):
        raise ValueError("the agent has read its configuration from a pipe")
    values = {flag.name: args.value(flag.name) for flag in commands["agent"].flags if args.given(flag.name)}
    return Args(values | {"config": paths}, [], [])
