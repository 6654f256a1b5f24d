"""Installs how servers find each other, join, return, repair themselves and report on Raft."""

import asyncio
from functools import partial

from msgspec.structs import replace

from node.backend.protocol.consensus_rpcs import (
    BeginRepair,
    Consensus,
    GetConsensus,
    GetSyncTime,
    GetUnreachable,
    GiveUpVote,
    ProbeMember,
    SlowDown,
)
from node.backend.protocol.operator_rpcs import AddPeer, WasRemovedAsDead
from node.jobs import ServerJob
from node.server.core import ServerCore
from node.server.membership.bootstrap import GetBootstrapStatus
from node.server.membership.lost_votes import LostVotes
from node.server.membership.own_name import record_own_name
from node.server.membership.peer_admission import PeerAdmission
from node.server.membership.repair_admission import RepairAdmission
from node.server.simulated_slowness import slow_down


def install(core: ServerCore) -> None:
    """Add the RPCs and the jobs."""
    _add_joining(core)
    _add_reports(core)


def _add_joining(core: ServerCore) -> None:
    consensus = core.consensus
    dead = core.duties.dead_servers
    admission = PeerAdmission(core.replica, consensus.discovery, core.level, dead, core.actions)
    votes = LostVotes(core.replica, consensus.discovery, dead, core.actions)
    repairs = RepairAdmission(core.replica, core.backend.apply, votes, core.actions)
    core.handlers.add(GetBootstrapStatus, consensus.startup.bootstrap_status)
    core.handlers.add(AddPeer, admission.add)
    core.handlers.add(WasRemovedAsDead, admission.was_removed_as_dead)
    core.handlers.add(GiveUpVote, votes.give_up)
    core.handlers.add(BeginRepair, repairs.begin)
    core.lifecycle.add_job(ServerJob.RAFT_STARTUP, consensus.startup.complete)
    core.lifecycle.add_job(ServerJob.RAFT_MEMBERSHIP, consensus.joining.return_after_removal)
    core.lifecycle.add_job(ServerJob.SERVER_DISCOVERY, consensus.discovery.run)
    core.lifecycle.add_job(ServerJob.OWN_NAME, partial(record_own_name, core.backend))
    core.lifecycle.add_job(ServerJob.TRUSTED_TIME, core.trusted_time.run)


def _add_reports(core: ServerCore) -> None:
    consensus = core.consensus
    core.handlers.add(GetUnreachable, core.peers.unreachable)
    core.handlers.add(GetConsensus, partial(_report_consensus, core))
    core.handlers.add(ProbeMember, consensus.probes.probe)
    core.handlers.add(GetSyncTime, consensus.monitor.sync_time)
    core.handlers.add(SlowDown, partial(slow_down, core.replica, consensus.transport, core.nodes.server_names))
    core.lifecycle.add_job(ServerJob.CONSENSUS_MONITOR, consensus.monitor.run)


async def _report_consensus(core: ServerCore, request: GetConsensus) -> Consensus:
    status = core.replica.status()
    names = core.nodes.server_names()
    ids = core.consensus.server_calls.unreachable(status.last_contact_s, asyncio.get_running_loop().time())
    addresses = {names.get(item.id, item.id): item.address for item in status.members if item.id in ids}
    report = await core.consensus.monitor.report(request)
    strays = report.strays
    if (second_leader := core.recoveries.second_leader) is not None and not any(
        server.is_leader for server in strays
    ):
        strays = (*(server for server in strays if server.address != second_leader.address), second_leader)
    return replace(report, unreachable=addresses, strays=strays)
