"""Moves this host from one side to the other."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from cli.api.client import Api
from cli.commands.migrate import firewall
from cli.commands.migrate.early_join import has_joined
from cli.commands.migrate.host_state import (
    DRAIN_REASON,
    MAINTENANCE,
    HostState,
    failing_aliases,
    failing_services,
    missing_listeners,
    move_warnings,
    read_host_state,
)
from cli.commands.migrate.outage import Outage
from cli.commands.migrate.programs import AgentExited, Programs, Side, wait_for_agent
from cli.commands.migrate.replay import adopted_node, forget_registrations, replay_registrations
from cli.errors import CliError, Rejected, UserFacingError
from cli.terminal.output import echo, note, one_line
from node.api.client.errors import AgentDown
from node.backend.protocol.migration_rpcs import Part
from node.config.settings import ANY_ADDRESS
from node.errors import NodeError
from node.host.addresses import connection_error
from node.host.directory import HostDirectory
from node.host.files import remove, write_private
from node.host.paths import exists
from node.host.stored_files import json_of, read_stored
from node.migration.clusters import StatusSource, wait_for
from node.migration.consul_files import read_consul_registrations
from node.migration.errors import MigrationError, NotJoined
from node.migration.units import connection_hold
from node.waiting import wait_until
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH
from raftstate.model.rows.migration import Phase

IN_FLIGHT_S = 1.0
"""The longest wait for calls that began just before the hold."""
MIRROR_WAIT_S = 20.0
CONFIGURATION_WAIT_S = 20.0
ALIAS_WAIT_S = 75.0
"""Consul takes up to a minute to update an alias check after maintenance mode ends."""


@dataclass(frozen=True)
class HostMove:
    """The settings and the steps of a move. Every step can be repeated."""

    agent: Api
    cluster: StatusSource
    programs: Programs
    drain_s: float
    timeout_s: float
    holds_connections: bool

    def run(self, target: Side, *, dry_run: bool) -> None:
        """Move the host. If it does not work with Lictor, move it back. Raises UserFacingError."""
        data_dir = self.programs.consul_dir
        if not os.access(data_dir / "serf", os.W_OK):
            raise CliError(f"-data-dir {data_dir} is not a data directory of Consul that this user may write")
        file = self.programs.state_file
        advice = "It has the registrations of an unfinished move. Correct that place by hand, or restore the file"
        state = read_stored(file, json_of(HostState), advice)
        if state is None and self._side() is target:
            echo(f"This host already runs {target}.")
            return
        if state is None:
            state = self._inspect(target)
        if dry_run:
            self._require_open_ports(state, target)
            self._report_dry_run(state, target)
            return
        connection_hold.require_permission(self._held_ports(state))
        is_new_move = not exists(file)
        is_new_move_to_lictor = is_new_move and target is Side.LICTOR
        if is_new_move_to_lictor:
            self.programs.join()
        self._require_open_ports(state, target)
        is_mirrored = self._require_migration(target)
        if is_new_move_to_lictor:
            forget_registrations(self.programs.lictor_dir, state.node)  # the host may have been moved back by hand
        write_private(file, msgspec.json.encode(state))
        try:
            self._move(state, target, is_mirrored=is_mirrored, is_new_move=is_new_move)
        except (UserFacingError, NodeError) as error:
            if target is Side.CONSUL or not self._can_go_back():
                raise CliError(
                    f"{error}. The host stays in maintenance mode until you correct that, and run this command again"
                ) from None
            note(f"Going back to Consul: {error}")
            self._move(state, Side.CONSUL, is_mirrored=True, is_new_move=False)
            remove(file)
            raise CliError(f"{state.node} still runs Consul: {error}") from None
        finally:
            connection_hold.release(self._held_ports(state))
        remove(file)
        echo(f"{state.node} now runs {target}.")

    def _report_dry_run(self, state: HostState, target: Side) -> None:
        with suppress(NotJoined):
            self._require_migration(target)
        echo(f"{state.node} can move to {target}. Nothing was changed.")

    def _require_open_ports(self, state: HostState, target: Side) -> None:
        if target is Side.CONSUL or self._side() is not Side.CONSUL:
            return
        firewall.require_open(
            self.programs.server_ports(),
            has_joined=has_joined(HostDirectory(self.programs.lictor_dir), state.node),
            may_join_by_token=self.programs.may_join_by_token,
        )

    def _side(self) -> Side | None:
        try:
            return Side.of(self.agent)
        except AgentDown:
            return None

    def _wait_for(self, side: Side, obstacle: Callable[[], str], timeout_s: float | None = None) -> None:
        wait_for_agent(self.programs, side, obstacle, timeout_s or self.timeout_s)

    def _require_started(self, side: Side) -> None:
        try:
            self._wait_for(side, lambda: "" if Side.of(self.agent) is side else f"{side.other}'s agent still runs")
        except MigrationError as error:
            raise CliError(f"{side}'s agent has not started: {error}") from None

    def _held_ports(self, state: HostState) -> frozenset[int]:
        return state.upstream_ports if self.holds_connections else frozenset()

    def _require_migration(self, target: Side) -> bool:
        """Return whether Consul is still there. A move that a handover has overtaken can only be completed."""
        try:
            status = self.cluster.status()
        except UserFacingError as error:
            if target is Side.LICTOR or isinstance(error, Rejected):
                raise
            note(f"Warning: moving back without Lictor's servers: {error}")
            return True
        if status.is_handed_over and target is Side.LICTOR:
            return False
        if status.migration is None or status.migration.phase is not Phase.RUNNING:
            raise CliError("hosts can move only after lictor migrate start or run, and before lictor migrate finish")
        if target is Side.LICTOR:
            wait_for(lambda: self.cluster.status().mirror_error(), MIRROR_WAIT_S)
        return True

    def _can_go_back(self) -> bool:
        """Once this host's Consul agent has left, nothing keeps the handover from beginning."""
        try:
            migration = self.cluster.status().migration
        except UserFacingError:
            return True
        return migration is not None and migration.phase is Phase.RUNNING

    def _inspect(self, target: Side) -> HostState:
        if target is Side.CONSUL:
            self.programs.require_reversible()
        if target is Side.CONSUL and self._side() is None and (node := adopted_node(self.programs.lictor_dir)):
            note("Warning: Lictor's agent is down, so this host's services are not verified after the move")
            return HostState(node)
        state = read_host_state(self.agent)
        if state.is_partial:
            note("Warning: the services that ACLs hide are not verified after the move: use a management token")
        if target is Side.LICTOR:
            for line in self.programs.describe():
                note(line)
            published = state.services & self._published(state.node)
            for service_id in sorted(state.services - published):
                note(f"Warning: {one_line(service_id)} is not in Consul's catalog, and is not verified")
            state = replace(state, services=published, published_services=published)
            if problems := self._adoption_problems(state):
                raise CliError(
                    f"Lictor cannot adopt these registrations, so change them first: {'; '.join(problems)}"
                )
        try:
            for warning in move_warnings(self.agent, state):
                note(f"Warning: {one_line(warning)}")
        except UserFacingError as error:
            note(f"Warning: cannot tell what the move interrupts: {error}")
        return state

    def _adoption_problems(self, state: HostState) -> list[str]:
        saved = read_consul_registrations(self.programs.consul_dir)
        tokens = {id: item.token for id, item in saved.services.items() if id in state.published_services}
        deleted = {token for token in set(tokens.values()) if token and self._is_deleted(token)}
        orphans = [f"the token of service {id} no longer exists" for id, token in tokens.items() if token in deleted]
        return saved.problems + orphans

    def _is_deleted(self, token: str) -> bool:
        """Consul's catalog keeps the service of a deleted token, but no agent can register it again."""
        return self.agent.copy_with(token=token).acl.own_token().send(accepted=(401, 403)).status == 403

    def _published(self, node: str) -> frozenset[str]:
        found = self.agent.catalog.node(node).fetch()
        return frozenset(found["Services"] or ()) if found else frozenset()

    def _unpublished(self, state: HostState) -> str:
        """Return why Lictor's catalog lacks a service that Consul's had before the move, or an empty string."""
        registered = state.published_services.intersection(self.agent.agent.services().fetch())
        if missing := registered - self._published(state.node):
            return f"Lictor's catalog lacks these services, so check their tokens: {', '.join(sorted(missing))}"
        return ""

    def _move(self, state: HostState, target: Side, *, is_mirrored: bool, is_new_move: bool) -> None:
        """Only a new move reports its outages. After another attempt, they may have begun earlier."""
        side = self._side()
        if side is target.other and is_mirrored:
            note(f"Draining {state.node}")
            self._drain(state, target)
        self.programs.prepare(target)
        with Outage(self.agent.is_reachable) as api_outage, self._call_outage(state) as call_outage:
            self._swap(state, side, target)
        if target is Side.LICTOR:
            self._require_servers_default()
        self._wait_for(target, lambda: failing_services(state, read_host_state(self.agent)))
        if target is Side.LICTOR:
            self._wait_for(target, lambda: self._unpublished(state))
        if target is Side.LICTOR and is_mirrored:
            self._wait_for(target, lambda: self._unknown_to_consul(state))
        if not state.in_maintenance:
            self.agent.agent.set_maintenance(enable=False)
        try:
            self._wait_for(target, lambda: failing_aliases(state, read_host_state(self.agent)), ALIAS_WAIT_S)
            if is_mirrored:
                self._wait_for_catalogs(state, target, in_maintenance=state.in_maintenance)
        except AgentExited:
            raise
        except UserFacingError as error:
            note(f"Warning: check this host before you move the next, because it may not get calls yet: {error}")
        if not is_new_move or side is not target.other:
            return
        note(f"The agent's API was down for {api_outage.duration(self.timeout_s)}")
        if state.upstream_ports:
            note(f"Outgoing calls were interrupted for {call_outage.duration(self.timeout_s)}")

    def _call_outage(self, state: HostState) -> Outage:
        """Probe one upstream. A held connection includes the client's wait for its next retransmission."""
        listening = connection_hold.listening_ports()
        port = min(state.upstream_ports.intersection(listening), default=0)
        if not port:
            return Outage()
        address = ANY_ADDRESS.get(listening[port], listening[port])
        return Outage(lambda: connection_error(address, port, self.timeout_s) is None)

    def _swap(self, state: HostState, side: Side | None, target: Side) -> None:
        """Replace the programs. Outgoing calls wait meanwhile, so this does only what they need."""
        connection_hold.hold(self._held_ports(state), self.timeout_s)
        if side is not target:
            wait_until(lambda: not connection_hold.has_connections(state.upstream_ports), IN_FLIGHT_S)
            self._stop(target.other)
        note(f"Starting {target}")
        self.programs.start(target)
        self._require_started(target)
        self._wait_for(target, lambda: self._unregistered(state, target))
        if target is Side.CONSUL:
            replay_registrations(self.agent, self.programs.consul_dir, self.programs.lictor_dir, state.node)
        self._wait_for(target, lambda: missing_listeners(state, read_host_state(self.agent)))
        if target is Side.LICTOR:
            self._wait_for_configuration(state)
        connection_hold.release(self._held_ports(state))

    def _drain(self, state: HostState, target: Side) -> None:
        try:
            if not state.in_maintenance:
                self.agent.agent.set_maintenance(enable=True, reason=DRAIN_REASON)
            self._wait_for_catalogs(state, target.other, in_maintenance=True)
        except UserFacingError as error:
            # After an interrupted move, Consul may have been about to exit.
            if target is Side.LICTOR and self._side() is Side.CONSUL:
                raise
            note(f"Warning: the host may still receive calls: {error}")  # going back must work without Lictor
        time.sleep(self.drain_s)

    def _stop(self, side: Side) -> None:
        note(f"Stopping {side}")
        self.programs.stop(side)
        wait_for(lambda: f"{side}'s agent still runs" if self._side() is side else "", self.timeout_s)

    def _require_servers_default(self) -> None:
        """Reject an agent whose sidecars would decide differently than the others, before it receives calls."""
        expected = self.cluster.status().default_intention_policy
        if self.agent.mesh.status().fetch()["DefaultIntentionPolicy"] != expected:
            raise CliError(
                f"the servers' default for intentions is {expected}, but not this agent's: give it their "
                "acl.enabled, acl.default_policy and default_intention_policy"
            )

    def _wait_for_configuration(self, state: HostState) -> None:
        def obstacle() -> str:
            can_call = self.agent.migration.configured_sidecars().fetch()
            return "; ".join(f"{id} has no configuration" for id in state.listening_proxies if not can_call.get(id))

        try:
            self._wait_for(Side.LICTOR, obstacle, CONFIGURATION_WAIT_S)
        except AgentExited:
            raise
        except UserFacingError as error:
            note(f"Warning: {error}")  # a proxy may use the HTTP API instead of a configuration stream

    def _check_ids(self, state: HostState) -> set[str]:
        return {check["CheckID"] for check in self.agent.health.node_checks(state.node).fetch()}

    def _unregistered(self, state: HostState, target: Side) -> str:
        if SERF_HEALTH in self._check_ids(state):
            return ""
        found = self.agent.catalog.node(state.node).fetch()
        if target is Side.CONSUL and found and found["Node"]["ID"]:
            # The agent has joined. After a recent force-leave, the leader takes up to a minute to add this check.
            check = {"CheckID": SERF_HEALTH, "Name": "Serf Health Status", "Status": PASSING}
            self.agent.catalog.register({"Node": state.node, "SkipNodeUpdate": True, "Check": check})
        return f"{state.node} has not joined its cluster"

    def _unknown_to_consul(self, state: HostState) -> str:
        self.agent.sessions.of_node(state.node).send()  # proves that the new agent reaches Consul's servers
        report = self.cluster.status().report(Part.CATALOG)
        if state.node in report.incomplete_hosts:
            return report.error or f"Consul's catalog lacks some of the services of {state.node}"
        if state.node in report.copied_hosts:
            return ""
        return report.error or f"Consul still lists its own agent on {state.node}"

    def _wait_for_catalogs(self, state: HostState, side: Side, *, in_maintenance: bool) -> None:
        def obstacle() -> str:
            is_published = (MAINTENANCE in self._check_ids(state)) == in_maintenance
            return "" if is_published else "the agent has not published its maintenance mode: check its token"

        self._wait_for(side, obstacle, MIRROR_WAIT_S)
        self.cluster.wait_for_mirror(Part.CATALOG, timeout_s=MIRROR_WAIT_S)
