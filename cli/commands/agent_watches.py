"""The ``watches`` in a Consul configuration: handlers that an agent invokes when something changes."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from cli.client import Api
from cli.commands.watch import Query, changes, query_of, run_handler
from cli.commands.watch_http import HttpHandler, handler_of
from cli.errors import AgentDown, CliError, UsageError
from cli.flags import Args

if TYPE_CHECKING:
    from node.config import NodeConfig
    from node.consul_config.agent import ConsulAgent

log = logging.getLogger("lictor.watches")

RETRY_S = 2.0
_WHAT = ("type", "key", "prefix", "service", "service_id", "tag", "passingonly", "state", "name")
"""Fields that select what to watch; they match the flags of ``lictor watch``."""
_HOW = ("args", "handler", "handler_type", "http_handler_config", "token", "datacenter", "stale")


@dataclass(frozen=True)
class Watch:
    """One watch. ``command`` gets the state as JSON on its stdin, ``http`` as a request's body."""

    query: Query
    one: bool
    command: tuple[str, ...]
    token: str = ""
    datacenter: str = ""
    stale: bool = False
    http: HttpHandler | None = None


def watches_of(agent: ConsulAgent) -> list[Watch]:
    """Return the watches of a configuration. Raises ConfigErrors."""
    from node.errors import ConfigErrors

    found, problems = [], []
    for position, row in enumerate(agent.watches):
        try:
            found.append(_watch(row, agent.tokens.get("default", "")))
        except UsageError as error:
            text = str(error).removeprefix("lictor watch: ").removeprefix("-").replace(" -", " ")  # keys, not flags
            problems.append(f"watches[{position}]: {text}")
    if found and not agent.tables["node"].get("http_port") and not agent.tables["node"].get("http_socket"):
        problems.append("watches: the HTTP API is required: set ports.http")
    if problems:
        raise ConfigErrors("the configuration", problems)
    return found


def _watch(row: Any, token: str) -> Watch:
    if not isinstance(row, Mapping):
        raise UsageError("must be a table")
    fields = {key.lower(): value for key, value in row.items()}
    if unknown := [key for key in fields if key not in (*_WHAT, *_HOW)]:
        raise UsageError(f"unknown key {unknown[0]}")
    if (kind := fields.get("handler_type", "script")) not in ("script", "http"):
        raise UsageError(f"handler_type must be script or http, not {kind!r}")
    http = handler_of(fields.get("http_handler_config")) if kind == "http" else None
    if http is None and "http_handler_config" in fields:
        raise UsageError("http_handler_config requires handler_type http")
    if http is not None and ("args" in fields or "handler" in fields):
        raise UsageError("args and handler cannot be used with handler_type http")
    what = {key.replace("_", "-"): value for key, value in fields.items() if key in _WHAT}
    if "tag" in what and not isinstance(what["tag"], list):
        what["tag"] = [what["tag"]]
    return Watch(
        query_of(Args(what, [], [])),
        what["type"] == "key",
        () if http else _command(fields),
        str(fields.get("token") or token),
        str(fields.get("datacenter") or ""),
        fields.get("stale") is True,
        http,
    )


def _command(fields: Mapping[str, Any]) -> tuple[str, ...]:
    args, handler = fields.get("args"), fields.get("handler")
    if isinstance(args, list) and args and all(isinstance(arg, str) for arg in args) and handler is None:
        return tuple(args)
    if isinstance(handler, str) and handler and args is None:
        return "/bin/sh", "-c", handler
    raise UsageError("needs either args (a list of strings) or handler (a shell command)")


def address_of(node: NodeConfig) -> str:
    """Return the address of the node's HTTP API for local clients."""
    if not node.http_port and node.http_socket:
        return f"unix://{node.http_socket}"
    return node.http_endpoint


class Watchers:
    """The threads that run an agent's watches against its own API."""

    def __init__(self, address: str) -> None:
        self._address, self._over = address, threading.Event()
        self._running: list[Watch] = []

    def replace(self, watches: Sequence[Watch]) -> None:
        """Replace the running watches with these."""
        if list(watches) == self._running:
            return
        self._over.set()
        self._over, self._running = threading.Event(), list(watches)
        for watch in watches:
            threading.Thread(target=self._follow, args=(watch, self._over), name="watch", daemon=True).start()

    def _follow(self, watch: Watch, over: threading.Event) -> None:
        query = {"stale": ""} if watch.stale else {}
        api = Api(self._address, token=watch.token, query=query, datacenter=watch.datacenter)
        last_error = ""
        while not over.is_set():
            try:
                for index, state in changes(api, watch.query, one=watch.one, is_over=over.is_set):
                    if over.is_set():
                        return
                    _run(watch, index, state)
            except CliError as error:  # at startup the agent is not listening yet
                if str(error) != last_error and not isinstance(error, AgentDown):
                    log.warning("watch of %s: %s", watch.query[0], error)
                last_error = str(error)
                over.wait(RETRY_S)


def _run(watch: Watch, index: int, state: Any) -> None:
    try:
        if watch.http is not None:
            watch.http.run(index, state)
        else:
            run_handler(watch.command, index, state)
    except CliError as error:
        log.warning("watch of %s: %s", watch.query[0], str(error).partition(";")[0])
