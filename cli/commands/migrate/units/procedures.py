"""The steps of ``lictor migrate start`` and ``finish`` on a server's host. They raise UserFacingError, NodeError."""

import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from cli.commands.migrate import finish as finishing
from cli.commands.migrate.link import link
from cli.commands.migrate.mirror import delegate
from cli.commands.migrate.outage import Outage
from cli.commands.migrate.units.consul_host import api_of, require_consul, require_package
from cli.commands.migrate.units.rpc_status import RpcStatus
from cli.commands.migrate.units.server import PROBE_S, Peer, missing_peers, start_beside
from cli.commands.migrate.units.sessions import reported_sessions
from cli.commands.setup.backups import ensure_recovery
from cli.errors import CliError, Rejected, UserFacingError
from cli.terminal.output import echo, note
from node.api.client.liveness import is_alive, restart_obstacle
from node.backend.protocol.migration_rpcs import MigrationStatus, Part
from node.host.directory import DATA_DIR
from node.host.paths import exists
from node.host.units import AGENT_UNIT
from node.host.users import as_owner
from node.migration.clusters import Consul, Lictor, wait_for
from node.migration.conclusion import EXIT_WAIT_S
from node.migration.units import lictor_units, shared_token
from node.migration.units.lictor_units import BESIDE_FILE, FILES, FOLLOWER_UNIT, own_api, shared_secret
from node.migration.units.record import Record, read_record
from node.migration.units.restart_order import OVERRIDE, TURN_S_MAX
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH
from raftstate.model.rows.migration import RESTART_GRACE_S, copy_name

CLUSTER_WAIT_S = 90.0
FIRST_COPY_WAIT_S = 600.0
TAKEOVER_WAIT_S = 180.0


def server_record() -> Record:
    """Return the record of a host on which ``lictor migrate start`` has run."""
    require_package()
    record = read_record()
    if record is None or not record.consul_servers:
        raise CliError("run this on a server's host, after lictor migrate start; or name Consul's servers with -from")
    return record


def clusters_of(record: Record) -> tuple[Consul, Lictor]:
    """Return both sides, with the token that is valid on both."""
    api = own_api()
    return Consul([api_of(endpoint, api.token) for endpoint in record.consul_servers]), Lictor(api)


def start(token: str) -> None:
    """Start this host's server, and the migration once all servers run."""
    require_package()
    lictor_units.inherit_trust()
    if (saved := read_record()) is not None and saved.is_handed_over:
        if exists(BESIDE_FILE):
            raise CliError(f"this host has yet to take over from Consul: see journalctl -u {FOLLOWER_UNIT}")
        echo("No changes: the migration is finished")
        return
    record, peers = start_beside(require_consul(), token)
    own = next(peer for peer in peers if peer.node == record.node)
    echo(
        f"Lictor's server runs beside Consul's. All hosts must reach its TCP ports {own.rpc_port} and {own.join_port}"
    )
    if missing := missing_peers(peers):
        echo(f"Next step: lictor migrate start, on {', '.join(peer.node for peer in missing)}")
        return
    note("Waiting for Lictor's servers to elect a leader")
    consul, lictor = clusters_of(record)
    try:
        wait_for(lambda: _incomplete(lictor, peers), CLUSTER_WAIT_S)
    except UserFacingError as error:
        raise CliError(f"{error}. See journalctl -u {AGENT_UNIT} on each server, and repeat this command") from None
    link(consul, lictor, after_start=True)
    delegate(consul, lictor)
    note("Copying Consul's catalog, ACLs, intentions and configuration entries")
    lictor.wait_for_mirror(*Part, timeout_s=FIRST_COPY_WAIT_S)
    echo("Both sides are in sync. Next step: lictor migrate host, on each host that runs a client agent")


def _incomplete(lictor: Lictor, peers: list[Peer]) -> str:
    nodes = lictor.nodes()
    for peer in peers:
        if peer.node not in nodes or nodes[peer.node].status_of(SERF_HEALTH) != PASSING:
            return f"{peer.node} has not joined"
    return ""


def finish(record: Record, recovery_file: Path, timeout_s: float) -> None:
    """Hand over, and wait until each server's host has taken over from Consul."""
    consul, lictor = clusters_of(record)
    secret = shared_secret()
    wait_for(_other_handover, TAKEOVER_WAIT_S)
    status = finishing.patient_status(Lictor(own_api()))
    if status.migration is None and not status.is_handed_over:
        raise CliError("no migration is in progress: run lictor migrate start on each server")
    if status.migration is None:
        with reported_sessions(own_api, status.awaited_servers):
            _await_takeover()
    else:
        finishing.require_ready(consul, lictor, status)
        ensure_recovery(own_api(), recovery_file)
        with reported_sessions(own_api, status.awaited_servers):
            _hand_over(consul, lictor, record.node, status, timeout_s)
    echo("The migration is finished. Each server saves an encrypted backup to /var/lib/lictor-backup every hour.")
    _warn_of_shared_token(secret)
    if status.migration is not None and status.migration.root_ids:
        echo(finishing.ROOT_NOTICE)
    echo(f"Next step, to replace the keys that Consul's secrets reveal: lictor secure -recovery-file {recovery_file}")


def _hand_over(consul: Consul, lictor: Lictor, node: str, status: MigrationStatus, timeout_s: float) -> None:
    outages = {}
    with ExitStack() as measurements:
        servers = RpcStatus(FILES, node, lictor.api.token).by_server()
        paused = measurements.enter_context(finishing.reported_pause(status, *servers))
        for server in consul.running():
            outage = Outage(partial(finishing.serves_own_host, server, paused))
            outages[server.endpoint.host] = measurements.enter_context(outage)
        finishing.finish(consul, lictor, status, _Followers(consul, timeout_s))
        note("Waiting for Lictor's servers to restart with Consul's ports and services, one at a time")
        _await_takeover()
    for host, outage in outages.items():
        echo(f"On the host {host}, the API was down for {outage.duration(PROBE_S)}.")


def _await_takeover() -> None:
    try:
        # A server that dies in its restart is seen to be down only after its grace period.
        wait_for(partial(_awaited_servers, {}), TAKEOVER_WAIT_S + RESTART_GRACE_S)
    except UserFacingError as error:
        raise CliError(f"Lictor owns all data, but {error}. See journalctl -u {FOLLOWER_UNIT} there") from None


def _other_handover() -> str:
    """While one is in progress, this host keeps root from reaching its Consul."""
    status = Lictor(own_api()).status()
    return "an earlier handover has not ended" if finishing.is_paused(status) else ""


def _awaited_servers(alive_at: dict[str, float]) -> str:
    """``alive_at``: when each was last healthy. One that restarts may fail its check for a while."""
    api = own_api()  # this host's token changes meanwhile
    servers = []
    for name in Lictor(api).status().awaited_servers:
        if is_alive(api, name) or name not in alive_at:
            alive_at[name] = time.monotonic()
        if time.monotonic() - alive_at[name] < TURN_S_MAX:
            servers.append(name)
        else:
            note(f"Warning: {name} is down. It takes over from Consul when it is back")
            api.catalog.deregister(copy_name(name))
    if servers and (obstacle := restart_obstacle(api, servers[0])):
        return f"{obstacle}. The servers continue once that has changed. {OVERRIDE}"
    return f"{', '.join(servers)} must take over from Consul" if servers else ""


def _warn_of_shared_token(secret: str) -> None:
    with suppress(Rejected):  # it is deleted
        if secret:
            accessor_id = shared_token.accessor_id_in(own_api(), secret)
            note(
                "Warning: a server that is down still needs the migration's management token. If it never returns, "
                f"run: lictor acl token delete -id {accessor_id}"
            )


class _Followers:
    """Implements `finishing.Stop`. Each server's host stops its own Consul once the handover's stage says so."""

    def __init__(self, consul: Consul, timeout_s: float) -> None:
        self._consul = consul
        self.timeout_s = timeout_s

    def stop(self) -> None:
        with as_owner(DATA_DIR):  # this host holds the connections of all other users
            wait_for(self._obstacle, EXIT_WAIT_S)

    def _obstacle(self) -> str:
        listening = [server.address for server in self._consul.listening()]
        if listening:
            return f"Consul still runs at {', '.join(listening)}: see journalctl -u {FOLLOWER_UNIT} there"
        return "" if self._consul.has_lost_quorum(len(self._consul.servers)) else "Consul's servers are unreachable"
