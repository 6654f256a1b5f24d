"""Installs the leader's duties, and the periodic work of every server."""

from functools import partial

from node.backend.protocol.down_rpcs import ReportCleanStop
from node.backend.protocol.election_rpcs import GetLostLeader
from node.backend.protocol.external_rpcs import GetAssignedChecks, ListExternal, RemoveInstance, ReportResult
from node.backend.protocol.host_rpcs import AwaitHeartbeat
from node.backend.protocol.load_rpcs import GetLoad
from node.jobs import ServerJob
from node.server.core import ServerCore
from node.server.duties import periodic
from node.server.duties.external_checks import ExternalChecks
from node.server.duties.load_monitor import LoadMonitor
from node.server.duties.request_expiry import expire_requests


def install(core: ServerCore) -> ExternalChecks:
    """Add the RPCs and the jobs. Return the service that assigns the checks of external nodes to agents."""
    core.lifecycle.add_part(start=core.duties.start, stop=core.duties.stop)
    core.lifecycle.add_part(start=core.duties.watch_pauses, stop=core.duties.elections.stop)
    core.handlers.add(AwaitHeartbeat, core.duties.await_heartbeat)
    core.handlers.add(ReportCleanStop, core.duties.record_clean_stop)
    core.handlers.add(GetLostLeader, core.duties.elections.lost_leader)
    _add_periodic_jobs(core)
    _add_load_monitor(core)
    return _add_external_checks(core)


def _add_periodic_jobs(core: ServerCore) -> None:
    replica = core.replica
    add = core.lifecycle.add_job
    add(ServerJob.SERVER_CONNECTIONS, partial(periodic.keep_peers_connected, core.peers, core.nodes))
    add(ServerJob.GARBAGE_COLLECTION, partial(periodic.collect_garbage, replica))
    add(ServerJob.DELETED_KEYS, partial(periodic.reclaim_deleted_keys, replica))
    add(ServerJob.CLUSTER_ID, partial(periodic.assign_cluster_id, replica))
    add(ServerJob.RAFT_ADDRESS, partial(periodic.keep_address_current, core.storage.member, replica, core.handlers))
    add(ServerJob.LOCK_DELAYS, core.lock_delays.run)
    add(ServerJob.REQUEST_EXPIRY, partial(expire_requests, replica, core.duties.write))


def _add_load_monitor(core: ServerCore) -> None:
    monitor = LoadMonitor(core.node.name, core.replica, core.nodes, core.peers)
    core.handlers.add(GetLoad, monitor.report)
    core.lifecycle.add_job(ServerJob.LOAD_MONITOR, monitor.run)


def _add_external_checks(core: ServerCore) -> ExternalChecks:
    external = ExternalChecks(core.store, core.backend.apply)
    core.handlers.add(GetAssignedChecks, external.assigned)
    core.handlers.add(ReportResult, external.record_result)
    core.handlers.add(RemoveInstance, external.remove)
    core.handlers.add(ListExternal, external.list_nodes)
    return external
