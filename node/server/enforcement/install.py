"""Installs the reports of applied configuration, and the read that waits for them."""

from node.backend.protocol.enforcement_rpcs import CompareApplied, GetEnforcement, ReportApplied
from node.server.core import ServerCore
from node.server.enforcement.change_times import ChangeTimes
from node.server.enforcement.reports import AppliedReports
from node.server.enforcement.survey import Surveys


def install(core: ServerCore) -> None:
    """Add the RPCs."""
    times = ChangeTimes(core.store, core.replica.watches)
    reports = AppliedReports(core.node.name, core.backend, core.store, times)
    surveys = Surveys(core.datacenter, core.replica, reports, times.age_s, core.peers.ask, core.nodes.other_servers)
    core.handlers.add(ReportApplied, reports.record)
    core.handlers.add(CompareApplied, reports.compare)
    core.handlers.add(GetEnforcement, surveys.run)
