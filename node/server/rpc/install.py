"""Installs the methods that agents and other servers call, and this server's own heartbeats."""

import asyncio
from collections.abc import Callable
from functools import partial

from node.backend.protocol.operator_rpcs import ExecuteQuery
from node.backend.protocol.wire import CERTIFICATE, Heartbeat, Versions
from node.host.data_dir import node_id
from node.jobs import ServerJob
from node.server.core import ServerCore
from node.server.duties import periodic
from node.server.duties.external_checks import ExternalChecks
from node.server.hosts.install import Hosts
from node.server.rpc.methods import ServerRpc
from node.server.rpc.query_failover import QueryExecutor
from raftstate.state.cluster_settings import stored_settings


def install(core: ServerCore, hosts: Hosts, external: ExternalChecks, is_overloaded: Callable[[], bool]) -> ServerRpc:
    """Return the methods. ``is_overloaded``: whether more agents are connecting than the listener can handle."""
    queries = QueryExecutor(core.config, core.backend, core.tokens, core.secrets)
    core.handlers.add(ExecuteQuery, queries.execute)
    core.lifecycle.add_part(stop=queries.close)
    rpc = ServerRpc(
        core.backend,
        core.handlers,
        core.duties,
        hosts.reports,
        core.access,
        core.audit_log.events,
        core.refusals,
        server_calls=core.consensus.server_calls,
        median_time=core.consensus.clocks.median_s,
        clock_jump_s=core.trusted_time.jump_s,
        limits=core.limits,
        defaults=core.access_defaults,
        checks_version=external.version,
        auto_encrypt=core.node.auto_encrypt,
        is_overloaded=is_overloaded,
        is_banned=hosts.expulsion.is_banned,
    )
    rpc.methods.add(CERTIFICATE, hosts.certificates.renew)
    core.lifecycle.add_part(start=rpc.start)
    core.lifecycle.add_cleanup(rpc.stop)
    core.lifecycle.add_part(start=partial(_add_own_heartbeats, core, hosts, external, rpc))
    return rpc


async def _add_own_heartbeats(core: ServerCore, hosts: Hosts, external: ExternalChecks, rpc: ServerRpc) -> None:
    name = core.node.name
    own_id = await asyncio.to_thread(node_id, core.node.data_dir)

    def record() -> None:
        # Until the catalog has this node's new name, keep it alive under the old one.
        rpc.record_heartbeat(core.store().nodes.name_by_id.get(own_id, name), own_id)
        hosts.reports.record_heartbeat(name, Heartbeat(trust=hosts.renewal.version))
        settings = stored_settings(core.store()).version if core.replica.leader is not None else None
        core.options.on_heartbeat(Versions(external.version(name), settings))

    send = partial(periodic.send_heartbeats, record, core.config.liveness.heartbeat_s)
    core.lifecycle.add_job(ServerJob.OWN_HEARTBEATS, send)
