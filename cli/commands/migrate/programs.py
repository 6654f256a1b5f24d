"""What a move needs from whatever runs a host's agent and sidecars, and the operator's shell commands as one way."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from cli.api.client import Api
from cli.commands.migrate.early_join import join_early
from cli.commands.migrate.firewall import ServerPorts
from cli.commands.migrate.hooks import Hook
from cli.errors import UserFacingError
from cli.terminal.output import note
from raftstate.model.values.address import split_host_port


class Side(StrEnum):
    """The program that runs a host's agent."""

    CONSUL = "Consul"
    LICTOR = "Lictor"

    @property
    def other(self) -> Side:
        """The opposite side."""
        return Side.LICTOR if self is Side.CONSUL else Side.CONSUL


def leave(agent: Api) -> None:
    """Have an agent leave its cluster, if it runs. Otherwise it stays a member until its heartbeats are missed."""
    with suppress(UserFacingError):
        agent.agent.leave(once=True)


class Programs(Protocol):
    """Both sides' agents and sidecars on this host. Each method can be repeated, and raises UserFacingError."""

    @property
    def consul_dir(self) -> Path:
        """The data directory of Consul's agent."""

    @property
    def lictor_dir(self) -> Path:
        """The data directory of Lictor's agent."""

    @property
    def state_file(self) -> Path:
        """The file that exists during a move."""

    @property
    def may_join_by_token(self) -> bool:
        """Whether Lictor's agent may be started with a join token, which needs only the RPC port."""

    def describe(self) -> Iterable[str]:
        """Return what a move to Lictor changes on this host."""

    def require_reversible(self) -> None:
        """Raise an error if going back to Consul would lose changes to the configuration."""

    def server_ports(self) -> list[ServerPorts]:
        """Return where Lictor's agent will find its servers, while Consul's still runs."""

    def join(self) -> None:
        """Have Lictor's agent load its configuration and join, while Consul's still runs."""

    def prepare(self, target: Side) -> None:
        """Do the slow parts of the swap that interrupt nothing."""

    def stop(self, side: Side) -> None:
        """Stop one side, also after a reboot."""

    def start(self, side: Side) -> None:
        """Start one side, also after a reboot."""


@dataclass(frozen=True)
class ShellCommands:
    """Implements `Programs`. Both agents use the same data directory."""

    may_join_by_token = True

    agent: Api
    server: Api
    """One of Lictor's servers."""
    consul_dir: Path
    starts: dict[Side, Hook]
    stops: dict[Side, Hook]
    agent_flags: list[str]
    timeout_s: float

    @property
    def lictor_dir(self) -> Path:
        return self.consul_dir

    @property
    def state_file(self) -> Path:
        return self.consul_dir / "lictor-move.json"

    def describe(self) -> Iterable[str]:
        return ()

    def require_reversible(self) -> None:
        pass  # the operator maintains both sides' files

    def server_ports(self) -> list[ServerPorts]:
        join_port = self.server.agent.info().fetch()["DebugConfig"].get("SerfPortLAN", 0)
        return [ServerPorts(*split_host_port(address), join_port) for address in self.server.raft.voters().fetch()]

    def join(self) -> None:
        if self.agent_flags:
            join_early(self.agent_flags, self.consul_dir / "serf", self.timeout_s)
        else:
            note("Warning: without -agent-flags, Lictor's configuration is loaded only after Consul has stopped")

    def prepare(self, target: Side) -> None:
        pass  # the operator's commands do everything

    def stop(self, side: Side) -> None:
        if side is Side.LICTOR:
            leave(self.agent)
        self.stops[side].run()

    def start(self, side: Side) -> None:
        self.starts[side].run()
