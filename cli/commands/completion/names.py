"""The names that shell completion offers. The user is waiting, so none are offered if the agent is slow."""

import re
import shlex
import threading
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from cli.api.client import Api
from cli.api.connection import CONNECTION_FLAGS
from cli.errors import UserFacingError
from cli.terminal.flags import Args
lazy from cli.api.local_nodes import default_directory
lazy from cli.local.cluster.layout import Layout

TIMEOUT_S = 1.0
_PLAIN_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
"""Names come from the network, so they are offered only if no character is special to a shell or a terminal."""


def names_for(line: str) -> list[str]:
    """Return the services, configuration entries or processes that a partial command line may name."""
    names: list[str] = []
    with suppress(UserFacingError, ValueError, RuntimeError, OSError):  # such as an unclosed quote, or no cluster
        words = shlex.split(line)
        names = _processes(_flags(words).get("dir", "")) if words[1:2] == ["cluster"] else _from_agent(words)
    return sorted({name for name in names if _PLAIN_NAME.fullmatch(name)})


def _from_agent(words: list[str]) -> list[str]:
    names: list[str] = []

    def fetch() -> None:
        with suppress(UserFacingError, ValueError, RuntimeError):
            names.extend(_fetch(words))

    thread = threading.Thread(target=fetch, daemon=True)  # the timeout covers DNS lookups and retries too
    thread.start()
    thread.join(TIMEOUT_S)
    return names


def _fetch(words: list[str]) -> list[str]:
    flags = _flags(words)
    known = {flag.name for flag in CONNECTION_FLAGS if not flag.switch}
    values: dict[str, object] = {name: value for name, value in flags.items() if name in known}
    api = Api.of(Args({"stale": True, "wait": 0.0} | values, (), ()))
    if words[1:2] == ["config"] and words[2:3] != ["chain"]:
        return [entry["Name"] for entry in api.config.entries(flags["kind"]).rows()] if "kind" in flags else []
    services = api.catalog.services().fetch()
    return [name for name in services if not name.endswith("-sidecar-proxy")] if isinstance(services, dict) else []


def _processes(directory: str) -> list[str]:
    """Return the names by which ``lictor cluster`` selects the processes in a directory."""
    layout = Layout(Path(directory or default_directory()))
    if datacenters := layout.datacenters:
        return [*datacenters, *(f"{node}.{name}" for name, item in datacenters.items() for node in item.load().nodes)]
    return ["leader", *layout.load().nodes, *(workload.name for workload in layout.workloads)]


def _flags(words: list[str]) -> dict[str, str]:
    """Return the value that follows each flag."""
    values: dict[str, str] = {}
    for word, following in pairwise([*words, ""]):
        name, has_value, value = word.lstrip("-").partition("=")
        if not has_value:
            value = following
        if word.startswith("-") and value:
            values[name] = str(Path(value).expanduser()) if value.startswith("~") else value
    return values
