"""``lictor-migrate.service``: does a Consul server's part of the handover, as root and without a terminal.

The cluster tells it only when to act. What it stops and starts was decided on this host.
"""

import time
from typing import Protocol

from msgspec.structs import replace

from node.api.client.issued_tokens import create_management_token
from node.errors import NodeError
from node.host.directory import DATA_DIR
from node.host.files import remove
from node.host.systemctl import systemctl
from node.host.units import AGENT_UNIT, BACKUP_UNIT, Systemd, Unit
from node.migration.clusters import Lictor, wait_for
from node.migration.errors import MigrationError, TakeOverFailed
from node.migration.handover import DRAIN_S
from node.migration.units import connection_hold, lictor_units, restart_order, shared_token, stand_ins
from node.migration.units.duties import Duty, duty_of
from node.migration.units.lictor_units import (
    AGENT_FLAGS,
    AGENT_SERVICE,
    BESIDE_FILE,
    FOLLOWER_UNIT,
    own_api,
    shared_secret,
)
from node.migration.units.record import Record, read_record, save_record
from proxy.logs.console import note, one_line
from raftstate.model.rows.migration import Stage, copy_name
from raftstate.state.commands import AdvanceHandover
from raftstate.user_errors import UserFacingError

IDLE_POLL_S = DRAIN_S / 2
HANDOVER_POLL_S = 0.05
HOLD_S_MAX = 300.0
SYNC_WAIT_S = 60.0


class ConsulFiles(Protocol):
    """The steps that read Consul's flags and files as ``lictor agent`` does."""

    def copy_again(self, saved: Record) -> Record:
        """Copy the configuration of Consul's agent, if it runs. Return the record that then applies."""

    def adopt_registrations(self, record: Record) -> None:
        """Give Lictor's agent what was registered through the API of Consul's."""


class Follower:
    """Every step can be repeated, so a restart of this process or of its host loses nothing."""

    def __init__(self, record: Record, files: ConsulFiles) -> None:
        self._record = record
        self._files = files
        self._done: Duty | None = None
        self._is_prepared = False
        self._last_error = ""

    def run(self) -> None:
        """Return once this host has taken over from Consul. Raises TakeOverFailed if its agent rejects that."""
        while self._done is not Duty.TAKE_OVER:
            try:
                self._step()
            except TakeOverFailed:
                raise
            except (UserFacingError, NodeError) as error:
                if str(error) != self._last_error:
                    note(f"Retrying: {one_line(error)}")
                self._last_error = str(error)
            time.sleep(IDLE_POLL_S if self._done in (None, Duty.RUN_CONSUL) else HANDOVER_POLL_S)

    def _step(self) -> None:
        duty = Duty.TAKE_OVER if self._record.is_handed_over else duty_of(Lictor(own_api()).status())
        if duty is self._done:
            return
        previous = self._done
        self._done = None  # after a failure, even the previous duty has work to do
        match duty:
            case Duty.RUN_CONSUL:
                self._run_consul()
            case Duty.PREPARE:
                self._run_consul()
                self._prepare_or_cancel()
            case Duty.HOLD_CLIENTS:
                self._prepare_or_cancel()
                self._hold_clients()
            case Duty.STOP_CONSUL:
                self._require_hold(previous)
                self._stop_consul()
            case Duty.TAKE_OVER:
                self._take_over(previous)
        self._done = duty

    def _run_consul(self) -> None:
        self._is_prepared = False
        connection_hold.release(self._record.api_ports)
        if stand_ins.is_replaced(self._record.unit):
            note("The handover is cancelled: starting Consul")
            stand_ins.restore(self._record.unit)

    def _prepare_or_cancel(self) -> None:
        """Cancel the handover before any Consul server is stopped, if this host could not take over."""
        try:
            self._prepare()
        except (UserFacingError, NodeError) as error:
            lictor = Lictor(own_api())
            handover = lictor.status().handover
            if handover is not None and handover.stage in (Stage.REQUESTED, Stage.LOADING, Stage.LOADED):
                reason = f"{self._record.node} cannot take over from Consul: {error}"
                lictor.write(AdvanceHandover(handover.attempt, handover.stage, Stage.CANCELLED, error=reason))
            raise

    def _prepare(self) -> None:
        if self._is_prepared:
            return
        saved = read_record() or self._record  # `migrate start` may have been repeated
        if not stand_ins.is_replaced(saved.unit):
            saved = self._files.copy_again(saved)
        self._record = saved
        self._is_prepared = True

    def _hold_clients(self) -> None:
        record = self._record
        connection_hold.hold_api(record.api_ports, record.proxy_ports, DATA_DIR.stat().st_uid, HOLD_S_MAX)

    def _require_hold(self, previous: Duty | None) -> None:
        """After a reboot, Consul may have acknowledged writes that nobody saw. The leader then cancels."""
        if previous is not Duty.HOLD_CLIENTS and not stand_ins.is_replaced(self._record.unit):
            raise MigrationError("Consul is not stopped, because this host was not ready during the pause")

    def _stop_consul(self) -> None:
        # If it left the cluster instead, its sessions would end, and a cancellation could not bring it back.
        note("Stopping Consul")
        stand_ins.install({self._record.unit: AGENT_SERVICE})
        stand_ins.kill(self._record.unit)

    def _take_over(self, previous: Duty | None) -> None:
        try:
            self._prepare()
        except (UserFacingError, NodeError) as error:
            note(f"Warning: using Consul's configuration from lictor migrate start: {one_line(error)}")
        self._record = replace(self._record, is_handed_over=True)
        save_record(self._record)
        if previous is not Duty.STOP_CONSUL:
            self._stop_consul()
        if not self._has_consuls_ports():
            self._restart_with_consuls_ports()
        if self._record.sidecar_units:
            stand_ins.install(lictor_units.sidecar_replacements(self._record))
            stand_ins.kill(*self._record.sidecar_units.values())
        connection_hold.release(self._record.api_ports)
        lictor_units.start_units(self._record)
        self._replace_shared_token()
        Systemd().start(Unit(BACKUP_UNIT))
        self._remove_copy()
        remove(BESIDE_FILE)
        systemctl("disable", FOLLOWER_UNIT)
        note("This host has taken over from Consul")

    def _has_consuls_ports(self) -> bool:
        return self._record.api_ports[0] in connection_hold.listening_ports()

    def _restart_with_consuls_ports(self) -> None:
        restart_order.await_turn(own_api(), self._record)
        restart_order.announce_restart(own_api(), self._record.node)
        note("Restarting Lictor's server")
        systemctl("stop", AGENT_UNIT)
        try:
            self._files.adopt_registrations(self._record)
            lictor_units.set_agent_flags(AGENT_FLAGS)
            systemctl("start", AGENT_UNIT)
        except (UserFacingError, NodeError) as error:
            lictor_units.set_agent_flags(self._record.beside_flags)  # the cluster needs this server's vote
            systemctl("restart", "--no-block", AGENT_UNIT)
            connection_hold.release(self._record.api_ports)
            raise TakeOverFailed(
                f"the agent does not start with {lictor_units.CONFIG_DIR}, so it runs without Consul's ports: "
                f"{error}. See journalctl -u {AGENT_UNIT}, correct that, and run: systemctl start {FOLLOWER_UNIT}"
            ) from None

    def _replace_shared_token(self) -> None:
        secret = shared_secret()
        if not secret:
            return
        if own_api().token == secret:
            create_management_token(own_api(), DATA_DIR)
        shared_token.delete_if_unused(own_api(), secret)

    def _remove_copy(self) -> None:
        """Remove the copy of Consul's node once the agent has registered its services."""
        try:
            wait_for(self._unpublished, SYNC_WAIT_S)
        except UserFacingError as error:
            note(f"Warning: {error}")
        own_api().catalog.deregister(copy_name(self._record.node))

    def _unpublished(self) -> str:
        api = own_api()

        def services(node: str) -> set[str]:
            found = api.catalog.node(node).fetch()
            return set(found["Services"] or ()) if found else set()

        registered = set(api.agent.services().fetch())
        missing = (services(copy_name(self._record.node)) & registered) - services(self._record.node)
        if missing:
            return f"the catalog lacks these services, so check their tokens: {', '.join(sorted(missing))}"
        return ""
